//! A real MinIO server, which tests inspect with curl and DuckDB instead of Tenure's own code. All methods panic on
//! failure.

use std::{
    path::Path,
    process::Command,
    sync::atomic::{AtomicU32, Ordering},
};

use rustix::process::Signal;

use crate::{daemon::Daemon, port::free_port, tool};

/// The access key ID of every test server.
pub const ACCESS_KEY: &str = "test-access-key";
/// The secret key of every test server.
pub const SECRET_KEY: &str = "test-secret-key";

/// The name of the only key in the key management service of every test server.
pub const KMS_KEY: &str = "test-key";
const KMS_KEY_BYTES: &str = "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=";

/// A running server.
#[derive(Debug)]
pub struct Minio {
    /// The loopback port.
    pub port: u16,
    daemon: Daemon,
    buckets: AtomicU32,
}

fn program(name: &str) -> String {
    tool::installed("TENURE_MINIO_BIN", "minio", name)
}

/// Runs statements in DuckDB with `dir` as the working directory, and returns the tab-separated results.
pub fn duckdb(dir: &Path, sql: &str) -> String {
    let mut command = Command::new(program("duckdb"));
    command.current_dir(dir).args(["-bail", "-list", "-noheader", "-separator", "\t", "-nullvalue", "NULL"]);
    let sql = format!("SET autoinstall_known_extensions = false; SET TimeZone = 'UTC'; {sql};");
    tool::run(&mut command, &sql).unwrap_or_else(|error| panic!("{sql}: {error}"))
}

impl Minio {
    /// Starts a server without buckets.
    pub fn start() -> Minio {
        let port = free_port();
        let script = format!(
            "HOME=$PWD MINIO_UPDATE=off MINIO_BROWSER=off MINIO_ROOT_USER={ACCESS_KEY} MINIO_ROOT_PASSWORD={SECRET_KEY} \
             MINIO_KMS_SECRET_KEY={KMS_KEY}:{KMS_KEY_BYTES} exec \"$0\" server data --address 127.0.0.1:{port}"
        );
        let server = Minio {
            port,
            daemon: Daemon::new("minio", &["sh", "-c", &script, &program("minio")]),
            buckets: AtomicU32::new(0),
        };
        server.resume();
        server
    }

    /// Returns the URL for a sink's `endpoint`.
    pub fn endpoint(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    /// Creates an empty bucket, and returns its name.
    pub fn bucket(&self) -> String {
        let name = format!("lake{}", self.buckets.fetch_add(1, Ordering::Relaxed));
        self.request(&["-X", "PUT"], &name);
        name
    }

    /// Sends a signed request for `path` with the given options of curl, and returns the response's body.
    pub fn request(&self, options: &[&str], path: &str) -> String {
        let result = tool::run(curl().args(options).arg(format!("{}/{path}", self.endpoint())), "");
        result.unwrap_or_else(|error| panic!("{options:?} {path}: {error}"))
    }

    /// Returns all keys in a bucket, in order.
    pub fn keys(&self, bucket: &str) -> Vec<String> {
        let mut keys = Vec::<String>::new();
        loop {
            let after = keys.last().map(|key| format!("&start-after={}", encoded(key).replace('/', "%2F")));
            let page = self.request(&[], &format!("{bucket}?list-type=2{}", after.unwrap_or_default()));
            keys.extend(page.split("<Key>").skip(1).filter_map(|rest| Some(rest.split_once('<')?.0.to_owned())));
            if !page.contains("<IsTruncated>true") {
                return keys;
            }
        }
    }

    /// Downloads a bucket's Parquet files under their keys, and runs `sql` in that directory with [`duckdb`].
    pub fn query(&self, bucket: &str, sql: &str) -> String {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let download =
            |key: String| format!("url = \"{}/{bucket}/{}\"\noutput = \"{key}\"\n", self.endpoint(), encoded(&key));
        let downloads =
            String::from_iter(self.keys(bucket).into_iter().filter(|key| key.ends_with(".parquet")).map(download));
        let options = ["--fail-early", "--create-dirs", "--config", "-"];
        tool::run(curl().current_dir(dir.path()).args(options), &downloads)
            .unwrap_or_else(|error| panic!("cannot download the Parquet files among {:?}: {error}", self.keys(bucket)));
        duckdb(dir.path(), sql)
    }

    /// Deletes the metadata of the first part of every open upload, as MinIO does before it completes an upload.
    pub fn forget_parts(&self) {
        let mut find = Command::new("find");
        find.arg(self.daemon.dir().join("data/.minio.sys/multipart")).args([
            "-name",
            "part.1.meta",
            "-print",
            "-delete",
        ]);
        assert!(!tool::run(&mut find, "").expect("the parts are deleted").is_empty(), "no upload has a part");
    }

    /// Freezes the server's process, or lets it continue.
    pub fn set_frozen(&self, is_frozen: bool) {
        self.daemon.signal(if is_frozen { Signal::STOP } else { Signal::CONT });
    }

    /// Kills the server, and keeps its data.
    pub fn kill(&self) {
        self.daemon.stop(Signal::KILL);
    }

    /// Starts the server again after [`Minio::kill`].
    pub fn resume(&self) {
        self.daemon.spawn();
        self.daemon.wait_for_log("API: http");
        self.daemon.wait("accept requests", || tool::run(curl().arg(self.endpoint()), "").is_ok());
    }
}

fn curl() -> Command {
    let mut curl = Command::new("curl");
    curl.args([
        "-q",
        "-sS",
        "--fail-with-body",
        "--noproxy",
        "*",
        "--max-time",
        "120",
        "--aws-sigv4",
        "aws:amz:us-east-1:s3",
    ]);
    curl.args(["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD", "--user", &format!("{ACCESS_KEY}:{SECRET_KEY}")]);
    curl
}

fn encoded(key: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"/-._".contains(&byte);
    key.bytes().map(|byte| if is_plain(byte) { char::from(byte).to_string() } else { format!("%{byte:02X}") }).collect()
}
