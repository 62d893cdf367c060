//! A few node processes that form one cluster on this machine.

use std::{
    io,
    net::IpAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use rustix::process::Signal;
use tenure_system::descriptors::raise_limit;
use tokio::time::{Instant, sleep};

use super::{
    client::{Api, ClusterInfo, NodeInfo},
    process::{NodePlan, NodeProcess},
};

/// A cluster of nodes named `n1`, `n2` and so on, whose data directories and logs are in one directory. Dropping it
/// kills all nodes but leaves the directory in place.
#[derive(Debug)]
pub struct Fleet {
    program: PathBuf,
    dir: PathBuf,
    members: Vec<Member>,
    token_for: fn(&NodePlan) -> Option<String>,
}

#[derive(Debug)]
struct Member {
    plan: NodePlan,
    api: Api,
    process: Option<NodeProcess>,
    frozen: bool,
}

impl Fleet {
    /// Creates a fleet without any nodes. `dir` must already exist.
    pub fn new(program: &Path, dir: &Path) -> Fleet {
        raise_limit();
        Fleet { program: program.into(), dir: dir.into(), members: Vec::new(), token_for: |_| None }
    }

    /// Makes the client of each node send the API token that `token_for` returns for the node's plan.
    #[must_use]
    pub fn with_tokens(self, token_for: fn(&NodePlan) -> Option<String>) -> Fleet {
        Fleet { token_for, ..self }
    }

    /// Configures another node, which will join the first one, and returns its index without starting it. `extra` holds
    /// additional arguments for `tenure up`.
    pub fn plan(&mut self, extra: &[&str], env: &[(String, String)]) -> io::Result<usize> {
        let name = format!("n{}", self.members.len() + 1);
        let plan = NodePlan {
            program: self.program.clone(),
            dir: None,
            data: self.dir.join(&name),
            log: self.dir.join(format!("{name}.log")),
            name,
            api: crate::ports::free_address()?,
            peer: crate::ports::free_address()?,
            join: self.members.first().map(|first| first.plan.peer).into_iter().collect(),
            extra: extra.iter().map(|&argument| argument.to_owned()).collect(),
            env: env.to_vec(),
        };
        self.members.push(Member { api: Api::at(plan.api), plan, process: None, frozen: false });
        Ok(self.members.len() - 1)
    }

    /// Returns the indexes of all nodes.
    pub fn all(&self) -> std::ops::Range<usize> {
        0..self.members.len()
    }

    /// Returns the directory that holds the nodes' data and logs.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns a node's launch configuration.
    pub fn plan_of(&self, node: usize) -> &NodePlan {
        &self.members[node].plan
    }

    /// Returns a node's launch configuration, to change it for the next start. Set `program` to run a different
    /// release.
    pub fn plan_mut(&mut self, node: usize) -> &mut NodePlan {
        &mut self.members[node].plan
    }

    /// Changes the IP address on which a node listens. Call this before the next node is configured.
    pub fn set_ip(&mut self, node: usize, ip: IpAddr) {
        let Member { plan, api, .. } = &mut self.members[node];
        plan.api.set_ip(ip);
        plan.peer.set_ip(ip);
        *api = Api::at(plan.api);
    }

    /// Returns a node's name.
    pub fn name(&self, node: usize) -> &str {
        &self.members[node].plan.name
    }

    /// Returns the index of the node with the given name.
    pub fn number(&self, name: &str) -> Option<usize> {
        self.members.iter().position(|member| member.plan.name == name)
    }

    /// Returns a client of a node's API.
    pub fn api(&self, node: usize) -> &Api {
        &self.members[node].api
    }

    /// Returns a node's process, if the node has been started and not killed.
    pub fn process(&mut self, node: usize) -> Option<&mut NodeProcess> {
        self.members[node].process.as_mut()
    }

    /// Starts a node, or restarts it with the same name, addresses and data. The node dies with the calling thread; see
    /// [`NodePlan::start`].
    pub fn start(&mut self, node: usize) -> io::Result<()> {
        let member = &mut self.members[node];
        member.process = None;
        member.process = Some(member.plan.start()?);
        member.frozen = false;
        let (plan, token_for) = (member.plan.clone(), self.token_for);
        member.api = member.api.with_tokens(move || token_for(&plan));
        Ok(())
    }

    /// Kills a node with SIGKILL and waits for the process to exit.
    pub fn kill(&mut self, node: usize) -> io::Result<()> {
        self.members[node].process.take().map_or(Ok(()), |mut process| process.kill())
    }

    /// Freezes a node with SIGSTOP.
    pub fn freeze(&mut self, node: usize) -> io::Result<()> {
        self.members[node].frozen = true;
        self.signal(node, Signal::STOP)
    }

    /// Resumes a frozen node with SIGCONT.
    pub fn thaw(&mut self, node: usize) -> io::Result<()> {
        self.members[node].frozen = false;
        self.signal(node, Signal::CONT)
    }

    /// Sends a signal to a node's process, if it has one.
    pub fn signal(&mut self, node: usize, signal: Signal) -> io::Result<()> {
        self.process(node).map_or(Ok(()), |process| process.signal(signal))
    }

    /// Returns the nodes whose processes are running and not frozen.
    pub fn awake(&mut self) -> Vec<usize> {
        let awake = |member: &mut Member| {
            !member.frozen && member.process.as_mut().is_some_and(|process| matches!(process.exit_status(), Ok(None)))
        };
        self.members.iter_mut().enumerate().filter_map(|(node, member)| awake(member).then_some(node)).collect()
    }

    /// Returns an error, with the end of the node's log, if a node has exited without being killed.
    pub fn check(&mut self) -> io::Result<()> {
        for member in &mut self.members {
            if let Some(process) = &mut member.process
                && let Some(status) = process.exit_status()?
            {
                let NodePlan { name, log, .. } = &member.plan;
                let log_tail = member.plan.last_words(10);
                let message =
                    format!("node {name} exited unexpectedly ({status}); last lines of {}:\n{log_tail}", log.display());
                return Err(io::Error::other(message));
            }
        }
        Ok(())
    }

    /// Waits until a node reports that it is ready.
    pub async fn ready(&mut self, node: usize, timeout: Duration) -> io::Result<()> {
        let deadline = Instant::now() + timeout;
        while !self.api(node).with_timeout(Duration::from_secs(2)).is_ready().await {
            self.check()?;
            if Instant::now() > deadline {
                let NodePlan { name, log, .. } = self.plan_of(node);
                let log_tail = self.plan_of(node).last_words(10);
                let message = format!(
                    "node {name} was not ready within {timeout:?}; last lines of {}:\n{log_tail}",
                    log.display()
                );
                return Err(io::Error::new(io::ErrorKind::TimedOut, message));
            }
            sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    }

    /// Waits until the cluster has exactly `count` Raft voters.
    pub async fn voters(&mut self, count: usize, timeout: Duration) -> io::Result<()> {
        let deadline = Instant::now() + timeout;
        loop {
            let seen = self.cluster().await.map_or(0, |cluster| cluster.voters().len());
            if seen == count {
                return Ok(());
            }
            self.check()?;
            if Instant::now() > deadline {
                let message = format!(
                    "the cluster has {seen} Raft voters after {timeout:?}, expected {count}; logs are in {}",
                    self.dir.display()
                );
                return Err(io::Error::new(io::ErrorKind::TimedOut, message));
            }
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Returns the cluster's status from the first node that responds.
    pub async fn cluster(&mut self) -> Option<ClusterInfo> {
        for node in self.awake() {
            if let Ok(cluster) = self.api(node).with_timeout(Duration::from_secs(2)).cluster().await {
                return Some(cluster);
            }
        }
        None
    }

    /// Returns the list of nodes from the first node that responds.
    pub async fn nodes(&mut self) -> Option<Vec<NodeInfo>> {
        for node in self.awake() {
            if let Ok(nodes) = self.api(node).with_timeout(Duration::from_secs(2)).nodes().await {
                return Some(nodes);
            }
        }
        None
    }

    /// Shuts down all nodes. Sends SIGTERM first. The nodes may then wait to hand over flows that no node is left to
    /// take, so a second SIGTERM follows after half the timeout. Nodes that are still running after the full timeout
    /// get SIGKILL.
    pub async fn shut_down(&mut self, timeout: Duration) -> io::Result<()> {
        for node in self.all() {
            self.thaw(node)?;
        }
        for _ in 0..2 {
            let deadline = Instant::now() + timeout / 2;
            for node in self.all() {
                self.signal(node, Signal::TERM)?;
            }
            for node in self.all() {
                if let Some(process) = self.process(node) {
                    process.end_within(deadline.saturating_duration_since(Instant::now())).await?;
                }
            }
        }
        self.all().try_for_each(|node| self.kill(node))
    }
}
