//! Runs the containers of a deployment file as processes. Only host names, addresses and paths are replaced.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use tenure_fleet::client::Api;
use tenure_testbed::port::free_address;

use crate::support::cluster::{TIMEOUT, figure, program, until};
use crate::support::tokens::signed_with;

/// Returns the full path of a file, given its path from the repository's root.
pub(super) fn source(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)
}

pub(super) fn read(path: &str) -> String {
    fs::read_to_string(source(path)).expect(path)
}

/// Returns a command that inherits no settings, proxy or credentials from the user who runs the tests.
pub(super) fn isolated(program: impl AsRef<Path>) -> Command {
    let mut command = Command::new(program.as_ref());
    let inherited = std::env::vars_os().filter(|(name, _)| name == "PATH" || name == "HOME");
    command.env_clear().envs(inherited).stdin(Stdio::null()).envs([
        ("AWS_ACCESS_KEY_ID", "madeup"),
        ("AWS_SECRET_ACCESS_KEY", "madeup"),
        ("AWS_ENDPOINT_URL", "http://127.0.0.1:9"),
        ("AWS_EC2_METADATA_DISABLED", "true"),
        ("KUBECONFIG", "/dev/null"),
        ("DOCKER_HOST", "tcp://127.0.0.1:9"),
    ]);
    command
}

/// Asserts that a command succeeded, and returns its standard output.
#[track_caller]
pub(super) fn stdout(output: Output) -> String {
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).expect("UTF-8")
}

/// Returns the argument of the instruction `name` in the image's Dockerfile.
fn instruction(name: &str) -> String {
    let dockerfile = read("packaging/Dockerfile");
    let argument = dockerfile.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    argument.unwrap_or_else(|| panic!("the Dockerfile has no {name}")).to_owned()
}

/// Returns the argument of a Dockerfile instruction that takes a JSON list, such as `CMD` or `VOLUME`.
pub(super) fn image_list(name: &str) -> Vec<String> {
    serde_json::from_str(&instruction(name)).expect("a JSON list")
}

/// A container as a deployment file describes it.
#[derive(Default)]
pub(super) struct Container {
    /// The host name by which other containers reach this container.
    pub(super) host: String,
    pub(super) command: Vec<String>,
    pub(super) env: BTreeMap<String, String>,
    /// The mount points of writable volumes.
    pub(super) volumes: Vec<String>,
    /// The text of each mounted file, by its path in the container.
    pub(super) files: BTreeMap<String, String>,
}

impl Container {
    /// Returns a container that runs Tenure's image. `arguments` replace the image's `CMD` unless they are empty.
    pub(super) fn of_tenure(host: &str, arguments: Vec<String>) -> Container {
        let arguments = if arguments.is_empty() { image_list("CMD") } else { arguments };
        let variable = instruction("ENV");
        let (name, value) = variable.split_once('=').expect("NAME=VALUE");
        Container {
            host: host.to_owned(),
            command: [image_list("ENTRYPOINT"), arguments].concat(),
            env: BTreeMap::from([(name.to_owned(), value.to_owned())]),
            ..Container::default()
        }
    }

    /// Returns the ports on which this container listens for other containers.
    fn ports(&self) -> impl Iterator<Item = &str> {
        self.command.iter().chain(self.env.values()).filter_map(|value| value.strip_prefix("0.0.0.0:"))
    }
}

/// A network of containers. Their processes are killed when the deployment is dropped.
pub(super) struct Deployment {
    dir: tempfile::TempDir,
    containers: BTreeMap<String, Container>,
    /// Maps each `host:port` to the comma-separated loopback addresses that replace it.
    addresses: BTreeMap<String, String>,
    processes: BTreeMap<String, Child>,
}

impl Deployment {
    /// Assigns a loopback address to each port of the containers, without starting them.
    pub(super) fn new(containers: Vec<Container>) -> Deployment {
        Deployment::in_dir(tempfile::tempdir().expect("a directory"), containers)
    }

    /// Assigns a loopback address to each port of the containers, without starting them. The containers' volumes are
    /// kept in `dir`.
    pub(super) fn in_dir(dir: tempfile::TempDir, containers: Vec<Container>) -> Deployment {
        let mut addresses = BTreeMap::new();
        for container in &containers {
            for port in container.ports() {
                addresses.insert(format!("{}:{port}", container.host), free_address().to_string());
            }
        }
        let containers = containers.into_iter().map(|container| (container.host.clone(), container)).collect();
        Deployment { dir, containers, addresses, processes: BTreeMap::new() }
    }

    /// Maps an additional `host:port` to these addresses.
    pub(super) fn alias(&mut self, name: &str, addresses: &[SocketAddr]) {
        let addresses: Vec<String> = addresses.iter().map(SocketAddr::to_string).collect();
        self.addresses.insert(name.to_owned(), addresses.join(","));
    }

    pub(super) fn address(&self, host: &str, port: u64) -> SocketAddr {
        let address = self.addresses.get(&format!("{host}:{port}"));
        address.unwrap_or_else(|| panic!("{host} does not listen on {port}")).parse().expect("an address")
    }

    pub(super) fn api(&self, host: &str) -> Api {
        let secret = self.containers.get(host).and_then(|container| container.env.get("TENURE_SECRET")).cloned();
        let api = Api::at(self.address(host, 7070)).with_timeout(Duration::from_secs(10));
        api.with_tokens(move || signed_with(secret.as_ref()?))
    }

    /// Replaces every `host:port` in `text` with its loopback addresses. Panics on an unknown `host:port`, so that no
    /// process connects to another machine.
    fn with_loopback_addresses(&self, text: &str) -> String {
        let is_separator = |c: char| c.is_whitespace() || "\",@/".contains(c);
        let replace = |piece: &str| {
            let word = piece.trim_end_matches(is_separator);
            match word.rsplit_once(':') {
                Some((host, port)) if host != "127.0.0.1" && port.parse::<u16>().is_ok() => {
                    let address = self.addresses.get(word).unwrap_or_else(|| panic!("nothing listens on {word}"));
                    piece.replacen(word, address, 1)
                }
                _ => piece.to_owned(),
            }
        };
        text.split_inclusive(is_separator).map(replace).collect()
    }

    /// Translates the addresses or the path in an argument or environment variable from the container's view to this
    /// machine's.
    fn translate(&self, container: &Container, value: &str) -> String {
        if !value.starts_with('/') {
            return self.with_loopback_addresses(&value.replace("0.0.0.0:", &format!("{}:", container.host)));
        }
        // A path must be inside a mount, because the container's root file system is read-only and contains none of the
        // deployment's files.
        let mut mounts = container.volumes.iter().chain(container.files.keys());
        assert!(
            mounts.any(|mount| Path::new(value).starts_with(mount)),
            "{value} is not mounted in {}",
            container.host
        );
        format!("{}{value}", self.dir.path().join(&container.host).display())
    }

    /// Returns a command that runs as if inside the container `host`. The process is killed if the test's thread exits
    /// first.
    pub(super) fn exec(&self, host: &str, line: &[impl AsRef<str>]) -> Command {
        let container = &self.containers[host];
        let mut command = isolated("setpriv");
        command.args(["--pdeathsig", "KILL"]).current_dir(self.dir.path());
        match line[0].as_ref() {
            "tenure" => command.arg(program()),
            other => command.arg(other),
        };
        command.args(line[1..].iter().map(|word| self.translate(container, word.as_ref())));
        for (name, value) in &container.env {
            if name == "TENURE_ADVERTISE" {
                assert_eq!(value, host, "other nodes would not reach this one");
                command.env(name, "127.0.0.1");
            } else {
                command.env(name, self.translate(container, value));
            }
        }
        command
    }

    /// Starts a container. A restarted container keeps its volumes.
    pub(super) fn start(&mut self, host: &str) {
        let container = &self.containers[host];
        for volume in &container.volumes {
            fs::create_dir_all(self.translate(container, volume)).expect("a volume");
        }
        for (path, text) in &container.files {
            let path = PathBuf::from(self.translate(container, path));
            fs::create_dir_all(path.parent().expect("a directory")).expect("a directory");
            fs::write(path, self.with_loopback_addresses(text)).expect("a mounted file");
        }
        let log = File::options().create(true).append(true).open(self.log(host)).expect("a log");
        let mut command = self.exec(host, &container.command);
        let process = command.stdout(log.try_clone().expect("a log")).stderr(log).spawn().expect("setpriv runs");
        self.processes.insert(host.to_owned(), process);
    }

    pub(super) fn start_all(&mut self) {
        let hosts: Vec<String> = self.containers.keys().cloned().collect();
        hosts.iter().for_each(|host| self.start(host));
    }

    /// Sends SIGTERM, and waits for a clean exit.
    pub(super) async fn stop(&mut self, host: &str) {
        let process = self.processes.get_mut(host).expect("a running container");
        kill_process(Pid::from_child(process), Signal::TERM).expect("the signal is sent");
        until("the container exits", TIMEOUT, || std::future::ready(process.try_wait().expect("a status").is_some()))
            .await;
        assert!(process.wait().expect("a status").success(), "{host} did not exit cleanly");
    }

    /// Waits until a health check of the form `[CMD, program, arguments...]` passes.
    pub(super) async fn await_healthy(&self, host: &str, check: &[String]) {
        assert_eq!(check[0], "CMD");
        until(&format!("{check:?} passes in {host}"), TIMEOUT, || async {
            let output = self.exec(host, &check[1..]).output().expect("setpriv runs");
            assert_ne!(output.status.code(), Some(2), "a usage error: {output:?}");
            output.status.success()
        })
        .await;
    }

    /// Runs `tenure apply -f -` in a container, with this document as its input.
    pub(super) fn apply(&self, host: &str, document: &str) {
        let path = self.dir.path().join("applied.yaml");
        fs::write(&path, self.with_loopback_addresses(document)).expect("a document");
        let input = File::open(path).expect("a document");
        stdout(self.exec(host, &["tenure", "apply", "-f", "-"]).stdin(input).output().expect("setpriv runs"));
    }

    fn log(&self, host: &str) -> PathBuf {
        self.dir.path().join(format!("{host}.log"))
    }
}

impl Drop for Deployment {
    fn drop(&mut self) {
        for (host, mut process) in std::mem::take(&mut self.processes) {
            drop(process.kill());
            drop(process.wait());
            if std::thread::panicking() {
                let log = fs::read_to_string(self.log(&host)).unwrap_or_default();
                let lines: Vec<&str> = log.lines().collect();
                figure(format!("the log of {host} ends:\n{}", lines[lines.len().saturating_sub(20)..].join("\n")));
            }
        }
    }
}
