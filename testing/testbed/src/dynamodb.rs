//! Runs DynamoDB Local, Amazon's server for testing. Its licence forbids redistribution, so each developer has to
//! download it.

use std::{
    fs, io,
    net::{Shutdown, TcpListener, TcpStream},
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use crate::{network, server::GUARD_SCRIPT};

/// The environment variable that holds the path of `DynamoDBLocal.jar`.
const VARIABLE: &str = "TENURE_DYNAMODB_LOCAL";
/// Maximum time to wait for the server to start. It is generous because test machines are busy.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);

/// A running DynamoDB Local server without any tables. It accepts any access key and keeps its data in memory only. It
/// exits when this value is dropped or the test process dies.
#[derive(Debug)]
pub struct DynamoDbLocal {
    _dir: tempfile::TempDir,
    port: u16,
    guard: Child,
}

impl DynamoDbLocal {
    /// Starts a server, which takes about two seconds.
    ///
    /// # Panics
    ///
    /// If DynamoDB Local is not installed or fails to start. The message explains what to do.
    pub fn start() -> DynamoDbLocal {
        let program = std::env::var_os(VARIABLE).map(PathBuf::from).filter(|program| program.is_file());
        let program = program.unwrap_or_else(|| {
            panic!(
                "set {VARIABLE} to the path of DynamoDBLocal.jar; `cargo xtask dynamodb` installs it and prints \
                 the path"
            )
        });
        let dir = tempfile::Builder::new().prefix("tenure-dynamodb-").tempdir().expect("a temporary directory");
        let listener = TcpListener::bind(("127.0.0.1", 0)).expect("a free loopback port");
        let port = listener.local_addr().expect("its address").port();
        let (sender, receiver) = mpsc::channel();
        let place = dir.path().to_owned();
        thread::spawn(move || {
            // DynamoDB Local listens on all interfaces, so run it in a network namespace that has only loopback. If the
            // current user is not allowed to create a namespace, DynamoDB Local listens on the machine's real
            // interfaces.
            let is_alone = network::own_loopback().is_ok();
            let listener = is_alone.then_some(listener);
            let guard = launch(&program, &place, port);
            wait(&place, port);
            sender.send(guard).expect("the starting thread waits for the guard");
            if let Some(listener) = listener {
                forward(&listener, port);
            }
        });
        let guard = receiver.recv().expect("DynamoDB Local starts; if not, see the panic above");
        DynamoDbLocal { _dir: dir, port, guard }
    }

    /// Returns the server's endpoint URL.
    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }
}

impl Drop for DynamoDbLocal {
    fn drop(&mut self) {
        // The wrapper script stops the server when its standard input is closed.
        drop(self.guard.stdin.take());
        let _ended = self.guard.wait();
        // Wake the forwarding thread. It then notices that the server is gone, and exits.
        let _refused = TcpStream::connect(("127.0.0.1", self.port));
    }
}

fn launch(program: &Path, dir: &Path, port: u16) -> Child {
    let log = fs::File::create(dir.join("log")).expect("the log");
    let libraries = program.with_file_name("DynamoDBLocal_lib");
    let mut command = Command::new("sh");
    command.env("END_WITH", "KILL").args(["-c", GUARD_SCRIPT]).arg(dir);
    // A node waits less than a second for a response from DynamoDB, so this server must respond quickly. Give it a
    // higher CPU priority than the tests, if this user is allowed to, and limit the time that it spends on JIT
    // compilation.
    command.args(["nice", "-n", "-10", "java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]);
    command.arg(format!("-Djava.library.path={}", libraries.display())).arg(format!("-Duser.home={}", dir.display()));
    command.arg("-jar").arg(program).args(["-inMemory", "-sharedDb", "-disableTelemetry", "-port", &port.to_string()]);
    command.current_dir(dir).process_group(0);
    command.stdin(Stdio::piped()).stdout(log.try_clone().expect("the log")).stderr(log);
    command.spawn().expect("sh runs")
}

/// Warms up the server by creating, using and deleting a table. The server's first requests are slow because they load
/// Java classes. Without the warm-up, a node's first requests would time out.
fn warm_up(port: u16) -> io::Result<String> {
    let request = |operation: &str, body: &str| {
        let mut stream = TcpStream::connect(("127.0.0.1", port))?;
        stream.set_read_timeout(Some(STARTUP_TIMEOUT))?;
        let request = format!(
            "POST / HTTP/1.0\r\nX-Amz-Target: DynamoDB_20120810.{operation}\r\nContent-Length: {}\r\n\
             Content-Type: application/x-amz-json-1.0\r\nAuthorization: AWS4-HMAC-SHA256 \
             Credential=local/20260101/eu-west-1/dynamodb/aws4_request, SignedHeaders=host, Signature=0\r\n\r\n{body}",
            body.len()
        );
        io::Write::write_all(&mut stream, request.as_bytes())?;
        io::read_to_string(stream)
    };
    let table = r#"{"TableName": "warm-up", "BillingMode": "PAY_PER_REQUEST",
        "KeySchema": [{"AttributeName": "k", "KeyType": "HASH"}],
        "AttributeDefinitions": [{"AttributeName": "k", "AttributeType": "N"}]}"#;
    request("CreateTable", table)?;
    let put =
        r#"{"TableName": "warm-up", "Item": {"k": {"N": "1"}}, "ConditionExpression": "attribute_not_exists(k)"}"#;
    request("TransactWriteItems", &format!(r#"{{"TransactItems": [{{"Put": {put}}}]}}"#))?;
    request("PutItem", put)?;
    let query = r#"{"TableName": "warm-up", "KeyConditionExpression": "k = :k",
        "ExpressionAttributeValues": {":k": {"N": "1"}}}"#;
    request("Query", query)?;
    request("DeleteTable", r#"{"TableName": "warm-up"}"#)
}

fn wait(dir: &Path, port: u16) {
    let start = Instant::now();
    while !warm_up(port).is_ok_and(|response| response.contains("TableDescription")) {
        let log = || fs::read_to_string(dir.join("log")).unwrap_or_default();
        assert!(
            start.elapsed() < STARTUP_TIMEOUT,
            "DynamoDB Local did not start; is Java installed (Debian: apt-get install default-jre-headless)? \
             Its log:\n{}",
            log()
        );
        thread::sleep(Duration::from_millis(20));
    }
}

/// Forwards connections from `listener` to `port` in this thread's network namespace. `listener` stays in the namespace
/// where it was created. Returns once nothing listens on `port`.
fn forward(listener: &TcpListener, port: u16) {
    while let (Ok((outer, _)), Ok(inner)) = (listener.accept(), TcpStream::connect(("127.0.0.1", port))) {
        for (from, to) in [(&outer, &inner), (&inner, &outer)] {
            to.set_nodelay(true).expect("a socket");
            let (mut from, mut to) = (from.try_clone().expect("a socket"), to.try_clone().expect("a socket"));
            thread::spawn(move || {
                // Whether the copy ends normally or with an error, pass the end of the stream on to the other side.
                let _broken = io::copy(&mut from, &mut to);
                let _gone = to.shutdown(Shutdown::Write);
            });
        }
    }
}
