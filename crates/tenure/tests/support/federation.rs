//! Runs directors as real processes, with clients that send them requests.

use std::{
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use reqwest::{Client, redirect::Policy};
use serde_json::{Value, json};
use tenure_fleet::{fleet::Fleet, process::NodeProcess};
use tenure_identity::http;
use tokio::{
    net::TcpStream,
    task::JoinSet,
    time::{interval, sleep},
};

use super::cluster::{TIMEOUT, until};

pub(crate) const TENURE: &str = env!("CARGO_BIN_EXE_tenure");

pub(crate) struct Federation {
    pub(crate) processes: Vec<Option<NodeProcess>>,
    /// Provides the directors' ports, logs and launch settings. It does not own their processes, which are in
    /// `processes`.
    pub(crate) fleet: Fleet,
    pub(crate) urls: Vec<String>,
    pub(crate) http: Client,
    pub(crate) dir: tempfile::TempDir,
}

impl Federation {
    /// Configures `count` directors without starting them. Each is given the URL of the next as its peer.
    pub(crate) fn planned(count: usize) -> Federation {
        let dir = tempfile::tempdir().unwrap();
        let mut fleet = Fleet::new(Path::new(TENURE), dir.path());
        let ports = Vec::from_iter((0..count).map(|_| fleet.plan(&[], &[]).map(|n| fleet.plan_of(n).api).unwrap()));
        let urls = Vec::from_iter(ports.iter().map(|address| format!("http://{address}")));
        let http = http::plain().redirect(Policy::none()).timeout(TIMEOUT).build().unwrap();
        let mut all = Federation { processes: (0..count).map(|_| None).collect(), fleet, urls, http, dir };
        for (n, port) in ports.iter().enumerate() {
            all.set(n, "TENURE_LISTEN", port);
            all.set(n, "TENURE_DATA", all.dir.path().join("data").display());
            all.set(n, "TENURE_DIRECTORS", all.urls[(n + 1) % count].clone());
        }
        all
    }

    pub(crate) fn set(&mut self, n: usize, variable: &str, value: impl ToString) {
        self.fleet.plan_mut(n).env.push((variable.to_owned(), value.to_string()));
    }

    /// Starts all directors and waits until each one knows all the others.
    pub(crate) async fn started(mut self) -> Federation {
        self.restart_all().await;
        for n in self.fleet.all() {
            until("each director lists all directors", TIMEOUT, async || {
                self.metric(n, "directors").await == self.urls.len() as f64
            })
            .await;
        }
        self
    }

    pub(crate) async fn restart_all(&mut self) {
        self.processes.fill_with(|| None);
        for n in self.fleet.all() {
            self.restart(n).await;
        }
    }

    /// Kills and restarts director `n`, and returns the time until it accepted connections.
    pub(crate) async fn restart(&mut self, n: usize) -> Duration {
        self.processes[n] = None;
        let (plan, start) = (self.fleet.plan_of(n), Instant::now());
        self.processes[n] = Some(plan.start_with(vec!["director".into(), "up".into()]).unwrap());
        while TcpStream::connect(plan.api).await.is_err() {
            assert!(start.elapsed() < TIMEOUT, "{}", plan.last_words(20));
            sleep(Duration::from_millis(10)).await;
        }
        start.elapsed()
    }

    pub(crate) async fn metric(&self, n: usize, name: &str) -> f64 {
        self.fleet.api(n).metric(&format!("tenure_director_{name}")).await.unwrap().expect(name)
    }

    /// Waits until every director reports `value` for the metric `name`.
    pub(crate) async fn all_have(&self, name: &str, value: usize) {
        for n in self.fleet.all() {
            until(name, TIMEOUT, async || self.metric(n, name).await == value as f64).await;
        }
    }

    pub(crate) async fn advertise(&self, n: usize, name: &str, ad: &Value) -> String {
        summarise(self.http.put(format!("{}/v1/ads/{name}", self.urls[n])).json(ad).send().await.unwrap()).await
    }

    pub(crate) async fn ask(&self, n: usize, path: &str) -> String {
        summarise(self.http.get(format!("{}{path}", self.urls[n])).send().await.unwrap()).await
    }

    /// Waits until every running director's response for `path` contains `expected`, and returns how long that took.
    pub(crate) async fn all_say(&self, path: &str, expected: &str) -> Duration {
        let start = Instant::now();
        for n in self.fleet.all().filter(|n| self.processes[*n].is_some()) {
            until(expected, TIMEOUT, async || self.ask(n, path).await.contains(expected)).await;
        }
        start.elapsed()
    }

    /// Runs a `tenure` command with `TENURE_DIRECTORS` set to all directors, and returns its output.
    pub(crate) fn tenure(&self, line: &str) -> String {
        output(Command::new(TENURE).args(line.split(' ')).env("TENURE_DIRECTORS", self.urls.join(",")))
    }

    /// Simulates `services` services, each serving `/data/N`. Each one advertises to a director every ten seconds, and
    /// tries the next director if that fails.
    pub(crate) fn simulate_services(&self, services: usize) -> JoinSet<()> {
        const LANES: usize = 20;
        let lane = |first: usize, urls: Vec<String>, http: Client| async move {
            let mut turn = interval(Duration::from_secs(10) / (services / LANES) as u32);
            for n in (first..services).step_by(LANES).cycle() {
                turn.tick().await;
                for url in urls.iter().cycle().skip(n % urls.len()).take(urls.len()) {
                    let ad = ad(&format!("s{n}"), &format!("/data/{n}"));
                    if let Ok(response) = http.put(format!("{url}/v1/ads/service-{n}")).json(&ad).send().await
                        && response.bytes().await.is_ok()
                    {
                        break;
                    }
                }
            }
        };
        (0..LANES).map(|first| lane(first, self.urls.clone(), self.http.clone())).collect()
    }
}

/// Returns an advertisement for `path`. Its URL is never requested.
pub(crate) fn ad(host: &str, path: &str) -> Value {
    json!({ "url": format!("http://{host}.example"), "serves": [path] })
}

/// Formats a response as its status, its `Location` and `Link` headers, and its body.
pub(crate) async fn summarise(response: reqwest::Response) -> String {
    let places = ["location", "link"].into_iter().flat_map(|name| response.headers().get_all(name));
    let head =
        places.fold(response.status().as_u16().to_string(), |head, it| format!("{head} {}", it.to_str().unwrap()));
    format!("{head} {}", response.text().await.unwrap_or_default())
}

pub(crate) fn output(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}
