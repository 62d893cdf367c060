//! Reads, writes and lists the objects below one prefix. An error with the code `SinkUnreachable` is worth a retry.

use std::{
    collections::BTreeMap,
    fmt::Display,
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use hyper::Method;
use parking_lot::Mutex;
use roxmltree::{Document, Node};
use serde::{Serialize, de::DeserializeOwned};
use tenure_aws::{
    Credentials, Provider,
    s3::{S3Bucket, S3Request, S3Response},
};
use tenure_core::flow::{Reason, reason::Code, spec::S3Location};
use tenure_pipeline::committer::RETRY_TIMEOUT;
use tenure_system::secret;
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep},
};

/// Maximum number of requests that a node has open with one host.
const MAX_REQUESTS: usize = 64;
/// Maximum number of fences that a node reads from one host in one poll.
const MAX_FENCE_READS: usize = 32;
/// Timeout for a small request. It exceeds the 30 seconds for which MinIO reserves a name for a frozen upload.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(40);
/// The slowest upload that is waited for.
const MIN_BYTES_PER_SECOND: u64 = 64 * 1024;
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Maximum size of a response, other than a complete file for `tenure verify`.
const MAX_RESPONSE_BYTES: usize = 32 * 1024 * 1024;
const MAX_FILE_BYTES: usize = 1024 * 1024 * 1024;
/// How often an update is attempted while other nodes keep changing its object.
const MAX_UPDATE_ATTEMPTS: usize = 10;
/// The object with which conditional writes are tested. No flow's ID starts with an underscore.
const PROBE: &str = "_tenure/_probe";

pub(super) struct ObjectStore {
    bucket: S3Bucket,
    pub(super) url: String,
    /// The start of every key, including its final slash. It may be empty.
    prefix: String,
    pub(super) limits: Arc<HostLimits>,
}

/// The limits that all prefixes on one host share.
pub(super) struct HostLimits {
    requests: Semaphore,
    pub(super) fence_reads: Semaphore,
}

impl HostLimits {
    fn of(host: &str) -> Arc<HostLimits> {
        static ALL: Mutex<BTreeMap<String, Weak<HostLimits>>> = Mutex::new(BTreeMap::new());
        let mut all = ALL.lock();
        all.get(host).and_then(Weak::upgrade).unwrap_or_else(|| {
            let [requests, fence_reads] = [MAX_REQUESTS, MAX_FENCE_READS].map(Semaphore::new);
            let limits = Arc::new(HostLimits { requests, fence_reads });
            all.retain(|_, limits| limits.strong_count() > 0);
            all.insert(host.to_owned(), Arc::downgrade(&limits));
            limits
        })
    }
}

impl ObjectStore {
    /// Creates the client. This reads files, and may block.
    pub(super) fn new(location: &S3Location) -> Result<ObjectStore, Reason> {
        let (bucket, prefix) = location.bucket_and_prefix().map_err(|why| Reason::new(Code::SinkRefuses, why))?;
        let keys = match &location.keys {
            Some((id, key)) => Some(Credentials::new(secret::resolve(id)?, secret::resolve(key)?, None)),
            None => None,
        };
        let bucket =
            S3Bucket::new(Provider::shared(), bucket, location.region.as_deref(), location.endpoint.as_deref(), keys);
        let bucket = bucket.map_err(|why| Reason::new(Code::SinkRefuses, why.to_string()))?;
        let prefix = if prefix.is_empty() { String::new() } else { format!("{prefix}/") };
        Ok(ObjectStore { limits: HostLimits::of(bucket.host()), bucket, url: location.url.clone(), prefix })
    }

    pub(super) fn error(&self, code: Code, name: &str, why: impl Display) -> Reason {
        Reason::new(code, format!("{}/{name}: {why}", self.url))
    }

    /// Fails unless the store refuses to create an object twice.
    pub(super) async fn probe(&self) -> Result<(), Reason> {
        let body = Bytes::from_static(b"Tenure tests conditional writes with this object.\n");
        if self.create(PROBE, body.clone()).await? && self.create(PROBE, body).await? {
            let why = "the store ignores conditional writes (If-None-Match), so a former holder could overwrite \
                files; use Amazon S3, or upgrade the store and any proxy in front of it";
            return Err(self.error(Code::SinkRefuses, PROBE, why));
        }
        Ok(())
    }

    /// Creates an object. Returns false if it exists, which an earlier attempt of this same call may have caused.
    pub(super) async fn create(&self, name: &str, body: Bytes) -> Result<bool, Reason> {
        Ok(self.object(Method::PUT, name, &[("if-none-match", "*")], body).await?.is_some())
    }

    /// This does not use HEAD, because the response to it has no body that names the cause of an error.
    pub(super) async fn exists(&self, name: &str) -> Result<bool, Reason> {
        Ok(self.tail(name, 1).await?.is_some())
    }

    /// Reads up to `bytes` bytes from the end of an object.
    pub(super) async fn tail(&self, name: &str, bytes: usize) -> Result<Option<Bytes>, Reason> {
        let response = self.object(Method::GET, name, &[("range", &format!("bytes=-{bytes}"))], Bytes::new()).await?;
        Ok(response.map(|response| response.body))
    }

    pub(super) async fn download(&self, name: &str, timeout: Duration) -> Result<Option<Bytes>, Reason> {
        let request = S3Request { key: &format!("{}{name}", self.prefix), ..S3Request::default() };
        Ok(self.send(name, request, timeout, MAX_FILE_BYTES).await?.map(|response| response.body))
    }

    /// Reads a JSON object.
    pub(super) async fn read<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, Reason> {
        self.object(Method::GET, name, &[], Bytes::new()).await?.map(|it| self.parse(name, &it.body)).transpose()
    }

    /// Replaces a JSON object with the result of `change`, unless that is `None`. No concurrent update is lost.
    pub(super) async fn update<T: Serialize + DeserializeOwned>(
        &self,
        name: &str,
        change: impl Fn(Option<T>) -> Option<T>,
    ) -> Result<(), Reason> {
        for _ in 0..MAX_UPDATE_ATTEMPTS {
            let stored = self.object(Method::GET, name, &[], Bytes::new()).await?;
            let Some(changed) = change(stored.as_ref().map(|it| self.parse(name, &it.body)).transpose()?) else {
                return Ok(());
            };
            let condition =
                stored.as_ref().map_or(("if-none-match", "*"), |it| ("if-match", it.etag.as_deref().unwrap_or("*")));
            if self.object(Method::PUT, name, &[condition], to_json(&changed)).await?.is_some() {
                return Ok(());
            }
        }
        Err(self.error(Code::SinkUnreachable, name, "the object keeps changing"))
    }

    fn parse<T: DeserializeOwned>(&self, name: &str, body: &[u8]) -> Result<T, Reason> {
        let damaged =
            |error| self.error(Code::SinkRefuses, name, format!("cannot be read ({error}); restore or delete it"));
        serde_json::from_slice(body).map_err(damaged)
    }

    /// Lists the objects and folders in `folder` whose names sort after `after`. A folder's name ends with a slash.
    pub(super) async fn list(&self, folder: &str, after: &str) -> Result<Vec<String>, Reason> {
        let prefix = format!("{}{folder}", self.prefix);
        let (mut names, mut start) =
            (Vec::new(), (!after.is_empty()).then(|| ("start-after", format!("{prefix}{after}"))));
        let invalid = || self.error(Code::SinkRefuses, folder, "the response is not an S3 listing; check `endpoint`");
        loop {
            let mut query = vec![("delimiter", "/"), ("list-type", "2"), ("prefix", &prefix)];
            query.extend(start.as_ref().map(|(name, value)| (*name, value.as_str())));
            let request = S3Request { query: &query, ..S3Request::default() };
            let page = self.send(folder, request, REQUEST_TIMEOUT, MAX_RESPONSE_BYTES).await?.ok_or_else(invalid)?;
            let next = read_listing(&page.body, &prefix, &mut names).ok_or_else(invalid)?;
            match next.map(|token| ("continuation-token", token)) {
                None => return Ok(names),
                next if next == start => return Err(invalid()),
                next => start = next,
            }
        }
    }

    async fn object(
        &self,
        method: Method,
        name: &str,
        headers: &[(&str, &str)],
        body: Bytes,
    ) -> Result<Option<S3Response>, Reason> {
        let timeout = REQUEST_TIMEOUT + Duration::from_secs(body.len() as u64 / MIN_BYTES_PER_SECOND);
        let request = S3Request { method, key: &format!("{}{name}", self.prefix), query: &[], headers, body };
        self.send(name, request, timeout, MAX_RESPONSE_BYTES).await
    }

    /// Sends a request, and repeats it for a few seconds after a transient error. Returns `None` if the object does not
    /// exist, or if the request's condition does not hold.
    async fn send(
        &self,
        name: &str,
        request: S3Request<'_>,
        timeout: Duration,
        max_bytes: usize,
    ) -> Result<Option<S3Response>, Reason> {
        let (started, mut retries) = (Instant::now(), 0);
        loop {
            let permit = self.limits.requests.acquire().await;
            let (code, why) = match Box::pin(self.bucket.send(request.clone(), timeout, max_bytes)).await {
                Ok(response @ S3Response { status: 200..=299, .. }) => return Ok(Some(response)),
                Ok(response) => match failure(&response) {
                    Some(failure) => failure,
                    None => return Ok(None),
                },
                Err(why) => (Code::SinkUnreachable, why),
            };
            drop(permit);
            let delay = tenure_backoff::delay(FIRST_RETRY_DELAY, RETRY_TIMEOUT, retries);
            if code != Code::SinkUnreachable || started.elapsed() + delay >= RETRY_TIMEOUT {
                return Err(self.error(code, name, format_args!("{} failed: {why}", request.method)));
            }
            sleep(delay).await;
            retries += 1;
        }
    }
}

pub(super) fn to_json(value: &impl Serialize) -> Bytes {
    serde_json::to_vec(value).expect("the value has only strings as keys").into()
}

fn child<'d>(node: Node<'d, '_>, name: &str) -> Option<&'d str> {
    node.children().find(|child| child.has_tag_name(name))?.text()
}

/// Adds the names on one page of a listing, and returns the token for the next page. Returns `None` for any other body.
fn read_listing(body: &[u8], prefix: &str, names: &mut Vec<String>) -> Option<Option<String>> {
    let document = Document::parse(str::from_utf8(body).ok()?).ok()?;
    let root = document.root_element();
    let keys = root.children().filter_map(|entry| child(entry, "Key").or_else(|| child(entry, "Prefix")));
    names.extend(keys.filter_map(|key| key.strip_prefix(prefix)).map(str::to_owned));
    Some(if child(root, "IsTruncated")? == "true" {
        Some(child(root, "NextContinuationToken")?.to_owned())
    } else {
        None
    })
}

/// Describes an error response. Returns `None` for a missing object and for a condition that does not hold.
fn failure(S3Response { status, body, .. }: &S3Response) -> Option<(Code, String)> {
    let document = str::from_utf8(body).ok().and_then(|text| Document::parse(text).ok());
    let [name, message] = ["Code", "Message"]
        .map(|tag| document.as_ref().and_then(|it| child(it.root_element(), tag)).unwrap_or_default());
    let (code, remedy) = match (status, name) {
        (412, _) | (404, "NoSuchKey") => return None,
        (501, _) => (Code::SinkRefuses, "the store must support conditional writes"),
        // S3 responds with 409 to the loser of two concurrent conditional writes.
        (408 | 409 | 429 | 500.., _) | (_, "RequestTimeout" | "ExpiredToken" | "IncompleteBody") => {
            (Code::SinkUnreachable, "retrying")
        }
        // A process that was frozen sends an old signature.
        (_, "RequestTimeTooSkewed") => (Code::SinkUnreachable, "check the clock of this node"),
        (_, "NoSuchBucket") => (Code::SinkRefuses, "create the bucket, or correct `url`"),
        (_, "InvalidAccessKeyId" | "SignatureDoesNotMatch") => {
            (Code::SinkRefuses, "check the access key and the secret key")
        }
        (403, _) => (Code::SinkRefuses, "the credentials need s3:GetObject, s3:PutObject and s3:ListBucket"),
        _ => (Code::SinkRefuses, "check `region` and `endpoint`"),
    };
    Some((
        code,
        format!(
            "{}; {remedy}",
            format!("status {status} {name:.50}: {message:.200}").trim_end_matches([' ', ':', '.'])
        ),
    ))
}
