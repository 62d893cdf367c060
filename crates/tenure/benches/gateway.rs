//! Benchmarks the pull gateway. The baseline is nginx as a proxy, which also compares a token and keeps its connections
//! to the backend. Another nginx is the backend, and `wrk` sends the requests.
//!
//! ```console
//! $ cargo xtask bench gateway
//! ```
//!
//! In addition to the variables in `harness/mod.rs`, `TENURE_BENCH_SECONDS` sets the length of one run. The default is 5.

#[path = "harness/mod.rs"]
mod harness;
#[path = "../tests/support/mod.rs"]
mod support;

use std::{
    env, fs,
    net::{SocketAddr, TcpStream},
    os::unix::fs::PermissionsExt as _,
    path::Path,
    process::{Child, Command},
    time::Duration,
};

use rustix::process::{Pid, Signal};
use serde_json::{Value, json};
use tenure_testbed::{port::free_address, processes::send_signal};

use crate::{
    harness::{
        contestants::{BASELINE, CURRENT, in_turn},
        cpu,
        results::{Goal, Results},
    },
    support::{
        cluster::{TIMEOUT, until},
        gateways::Gateways,
    },
};

const CONNECTIONS: usize = 64;
/// The names and sizes of the backend's files.
const FILES: [(&str, usize); 2] = [("1KiB", 1 << 10), ("1MiB", 1 << 20)];
const RATE: &str = "requests per second";
/// Makes `wrk` print its results as JSON.
const REPORT_SCRIPT: &str = r#"
done = function(summary, latency)
  local e = summary.errors
  print(string.format('{"requests":%d,"bytes":%d,"micros":%d,"p99":%d,"errors":%d}', summary.requests, summary.bytes,
    summary.duration, latency:percentile(99), e.connect + e.read + e.write + e.status + e.timeout))
end
"#;

/// An nginx process, which exits by itself after an hour.
struct Nginx {
    supervisor: Child,
    pid: u32,
}

impl Nginx {
    /// Starts nginx with one server. `workers` is a number or `auto`, and `upstream` precedes the server's block.
    async fn start(dir: &Path, listen: SocketAddr, workers: &str, upstream: &str, location: &str) -> Nginx {
        let home = dir.join(listen.port().to_string());
        fs::create_dir(&home).unwrap();
        let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|it| format!("{it}_temp_path {it};"));
        let settings = format!(
            "daemon off; pid pid; worker_processes {workers}; events {{ worker_connections 4096; }}
             http {{ access_log off; sendfile on; keepalive_requests 100000000; {} {upstream}
                     server {{ listen {listen} reuseport; location / {{ {location} }} }} }}",
            temporary.concat()
        );
        fs::write(home.join("nginx.conf"), settings).unwrap();
        let mut command = Command::new("timeout");
        command.env("PATH", format!("{}:/usr/sbin", env::var("PATH").unwrap_or_default()));
        command.args(["3600", "nginx", "-e", "stderr", "-c", "nginx.conf", "-p"]).arg(&home);
        let mut nginx = Nginx { supervisor: command.spawn().expect("nginx starts"), pid: 0 };
        let pid = || fs::read_to_string(home.join("pid")).ok()?.trim().parse().ok();
        until("nginx listens", TIMEOUT, async || TcpStream::connect(listen).is_ok() && pid().is_some()).await;
        nginx.pid = pid().unwrap();
        nginx
    }
}

impl Drop for Nginx {
    fn drop(&mut self) {
        send_signal(Pid::from_child(&self.supervisor), Signal::TERM);
        drop(self.supervisor.wait());
    }
}

/// Requests a file of `size` bytes for a while, through the proxy whose main process is `pid`.
fn measure(
    dir: &Path,
    (url, size): (&str, usize),
    token: &str,
    pid: u32,
    period: Duration,
) -> [(&'static str, f64); 3] {
    let mut wrk = Command::new("wrk");
    wrk.args(["-t1", &format!("-c{CONNECTIONS}"), &format!("-d{}", period.as_secs()), "--timeout", "10s"]);
    wrk.args(["-H", &format!("Authorization: {token}"), "-s"]).arg(dir.join("report.lua")).arg(url);
    let before = cpu::of_process_and_children(pid);
    let output = String::from_utf8(wrk.output().expect("wrk runs").stdout).unwrap();
    let used = cpu::of_process_and_children(pid) - before;
    let report: Value = serde_json::from_str(output.lines().last().unwrap_or_default()).expect(&output);
    let [requests, bytes, micros, p99, errors] =
        ["requests", "bytes", "micros", "p99", "errors"].map(|name| report[name].as_f64().unwrap());
    assert!(errors == 0.0 && bytes >= requests * size as f64, "requests have failed:\n{output}");
    [
        (RATE, requests / micros * 1e6),
        ("p99 latency, ms", p99 / 1e3),
        ("the proxy's CPU time per request, µs", used.as_secs_f64() * 1e6 / requests),
    ]
}

#[tokio::main]
async fn main() {
    if !harness::is_requested() {
        return;
    }
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path();
    // The workers of nginx run as another user if it is started by root.
    fs::set_permissions(dir, fs::Permissions::from_mode(0o755)).unwrap();
    fs::create_dir(dir.join("api")).unwrap();
    FILES.iter().for_each(|(name, size)| fs::write(dir.join("api").join(name), vec![b'x'; *size]).unwrap());
    fs::write(dir.join("report.lua"), REPORT_SCRIPT).unwrap();
    let (backend, proxy) = (free_address(), free_address());
    let _backend = Nginx::start(dir, backend, "1", "", &format!("root {};", dir.display())).await;

    let mut gateways = Gateways::start(1).await;
    let access =
        gateways.pull(0, "t", json!({ "baseUrl": format!("http://{backend}/api"), "proxyPath": "true" })).await;
    let upstream = format!("upstream backend {{ server {backend}; keepalive 256; keepalive_requests 100000000; }}");
    let location = format!(
        "if ($http_authorization != '{}') {{ return 401; }} proxy_pass http://backend/api/; proxy_http_version 1.1;
         proxy_set_header Connection ''; proxy_set_header Authorization ''; proxy_max_temp_file_size 0;
         proxy_buffers 4 64k;",
        access.token
    );
    let nginx = Nginx::start(dir, proxy, "auto", &upstream, &location).await;
    let node = gateways.fleet.process(0).unwrap().id();
    eprintln!("the node is process {node}");
    let contestants =
        [(BASELINE, format!("http://{proxy}"), nginx.pid), (CURRENT, gateways.urls[0].1.clone() + &access.path, node)];

    for (file, size) in FILES {
        let mut results = Results::default();
        for round in 0..harness::rounds() {
            for (name, url, pid) in in_turn(&contestants, round) {
                let run = |period| measure(dir, (&format!("{url}/{file}"), size), &access.token, *pid, period);
                run(Duration::from_secs(1));
                results.record(name, &run(harness::period(5)));
            }
        }
        let title = format!("{CONNECTIONS} connections read a file of {file} through a proxy; the baseline is nginx");
        results.print(&title, &[(RATE, Goal::MinRatio(0.7, BASELINE))]);
    }
}
