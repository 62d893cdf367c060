//! DynamoDB Local: Amazon's own server for tests. Its licence forbids passing it on, so everybody fetches it.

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

use crate::{network, server::GUARD};

/// Names the program.
const VARIABLE: &str = "TENURE_DYNAMODB_LOCAL";
/// How long it may take to come up. Generous: test machines are busy.
const PATIENCE: Duration = Duration::from_secs(60);

/// A running DynamoDB Local without any table. It takes every key, and forgets everything when it ends: when this is
/// dropped, or the test's process is gone.
#[derive(Debug)]
pub struct DynamoDbLocal {
    _dir: tempfile::TempDir,
    port: u16,
    guard: Child,
}

impl DynamoDbLocal {
    /// Starts one. Takes two seconds.
    ///
    /// # Panics
    /// If it is not installed, or does not come up; the message says what to do.
    pub fn start() -> DynamoDbLocal {
        let program = std::env::var_os(VARIABLE).map(PathBuf::from).filter(|program| program.is_file());
        let program = program.unwrap_or_else(|| {
            panic!("{VARIABLE} names DynamoDBLocal.jar; `cargo xtask dynamodb` installs it and says where")
        });
        let dir = tempfile::Builder::new().prefix("tenure-dynamodb-").tempdir().expect("a temporary directory");
        let listener = TcpListener::bind(("127.0.0.1", 0)).expect("a free loopback port");
        let port = listener.local_addr().expect("its address").port();
        let (tell, told) = mpsc::channel();
        let place = dir.path().to_owned();
        thread::spawn(move || {
            // It listens on all interfaces. In a network of its own that is the loopback one; a user that may not make one
            // lets it listen on this machine's.
            let is_alone = network::own_loopback().is_ok();
            let listener = is_alone.then_some(listener);
            let guard = launch(&program, &place, port);
            wait(&place, port);
            tell.send(guard).expect("the one who started it waits");
            if let Some(listener) = listener {
                carry(&listener, port);
            }
        });
        let guard = told.recv().expect("DynamoDB Local comes up; why not, is above");
        DynamoDbLocal { _dir: dir, port, guard }
    }

    /// Where it answers.
    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }
}

impl Drop for DynamoDbLocal {
    fn drop(&mut self) {
        // Its guard ends it when nobody speaks to it any more.
        drop(self.guard.stdin.take());
        let _ended = self.guard.wait();
        // Who carries connections to it sees then that it is gone.
        let _refused = TcpStream::connect(("127.0.0.1", self.port));
    }
}

fn launch(program: &Path, dir: &Path, port: u16) -> Child {
    let log = fs::File::create(dir.join("log")).expect("the log");
    let libraries = program.with_file_name("DynamoDBLocal_lib");
    let mut command = Command::new("sh");
    command.env("END_WITH", "KILL").args(["-c", GUARD]).arg(dir);
    // It stands in for a remote service, and a node waits less than a second for that. So it gets the processor before
    // other tests where this user may ask for that, and spends little of it on compiling.
    command.args(["nice", "-n", "-10", "java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]);
    command.arg(format!("-Djava.library.path={}", libraries.display())).arg(format!("-Duser.home={}", dir.display()));
    command.arg("-jar").arg(program).args(["-inMemory", "-sharedDb", "-disableTelemetry", "-port", &port.to_string()]);
    command.current_dir(dir).process_group(0);
    command.stdin(Stdio::piped()).stdout(log.try_clone().expect("the log")).stderr(log);
    command.spawn().expect("sh runs")
}

/// Creates, uses and deletes a table. The first requests load the server's classes, which takes longer than a node waits.
fn warm_up(port: u16) -> io::Result<String> {
    let request = |operation: &str, body: &str| {
        let mut stream = TcpStream::connect(("127.0.0.1", port))?;
        stream.set_read_timeout(Some(PATIENCE))?;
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
            start.elapsed() < PATIENCE,
            "DynamoDB Local did not come up; is Java installed (Debian: apt-get install default-jre-headless)? It \
             said:\n{}",
            log()
        );
        thread::sleep(Duration::from_millis(20));
    }
}

/// A client that connects to the listener, which stays in the network where it was made, speaks to that port of this
/// thread's network. Ends when nobody listens there.
fn carry(listener: &TcpListener, port: u16) {
    while let (Ok((outer, _)), Ok(inner)) = (listener.accept(), TcpStream::connect(("127.0.0.1", port))) {
        for (from, to) in [(&outer, &inner), (&inner, &outer)] {
            to.set_nodelay(true).expect("a socket");
            let (mut from, mut to) = (from.try_clone().expect("a socket"), to.try_clone().expect("a socket"));
            thread::spawn(move || {
                // Whatever ends one way, the other end is told.
                let _broken = io::copy(&mut from, &mut to);
                let _gone = to.shutdown(Shutdown::Write);
            });
        }
    }
}
