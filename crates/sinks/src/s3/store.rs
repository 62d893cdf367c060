//! Reads, writes and lists the objects below one prefix. An error with the code `SinkUnreachable` is worth a retry.

use std::{
    collections::BTreeMap,
    fmt::Display,
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{FutureExt as _, TryStreamExt as _, future::BoxFuture};
use object_store::{Error, GetOptions, GetRange, ObjectStore as _, PutMode, UpdateVersion, aws::AmazonS3, path::Path};
use parking_lot::Mutex;
use serde::{Serialize, de::DeserializeOwned};
use tenure_aws::{
    Credentials, Provider,
    s3::{S3Bucket, S3Failure, S3Limits, S3Settings, ServerSideEncryption},
};
use tenure_connector::committer::RETRY_TIMEOUT;
use tenure_document::flow::{
    Reason,
    reason::Code,
    spec::{S3Checksum, S3Encryption, S3Location},
};
use tenure_system::secret;
use tokio::{
    sync::Semaphore,
    task::spawn_blocking,
    time::{Instant, sleep},
};

/// Maximum number of requests that a node has open with one host.
const MAX_REQUESTS: usize = 64;
/// Maximum number of fences that a node reads from one host in one poll.
const MAX_FENCE_READS: usize = 32;
/// The limits of a node's requests. The timeout exceeds the 30 seconds for which MinIO reserves a name for a frozen
/// upload.
pub(super) const NODE_LIMITS: S3Limits =
    S3Limits { timeout: Duration::from_secs(40), max_response_bytes: 32 * 1024 * 1024 };
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(50);
/// A larger body is hashed on another thread, so that other tasks keep running.
const MAX_INLINE_HASH_BYTES: usize = 1024 * 1024;
/// Limits the number of those threads.
static HASHERS: Semaphore = Semaphore::const_new(2);
/// How often an update is attempted while other nodes keep changing its object.
const MAX_UPDATE_ATTEMPTS: usize = 10;

/// The `ETag` of an object, on which a write can be made conditional.
#[derive(Clone)]
pub(super) struct ObjectVersion(pub(super) UpdateVersion);

pub(super) struct ObjectStore {
    pub(super) client: AmazonS3,
    /// See [`S3Bucket::create_only`].
    pub(super) create_only: AmazonS3,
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
    pub(super) fn new(location: &S3Location, limits: S3Limits) -> Result<ObjectStore, Reason> {
        let (bucket, prefix) = location.bucket_and_prefix().map_err(|why| Reason::new(Code::SinkRefuses, why))?;
        let keys = match &location.keys {
            Some((id, key)) => Some(Credentials::from_keys(secret::resolve(id)?, secret::resolve(key)?, None)),
            None => None,
        };
        let settings = S3Settings {
            bucket,
            region: location.region.as_deref(),
            endpoint: location.endpoint.as_deref(),
            keys,
            role_arn: location.role_arn.as_deref(),
            external_id: location.external_id.as_deref(),
            encryption: location.encryption.as_ref().map(|encryption| match encryption {
                S3Encryption::Aes256 => ServerSideEncryption::Aes256,
                S3Encryption::KmsKey(key) => ServerSideEncryption::Kms(key),
            }),
            has_checksum: location.checksum == S3Checksum::Sha256,
            limits,
        };
        let bucket = S3Bucket::new(Provider::shared(), settings);
        let S3Bucket { client, create_only, host } =
            bucket.map_err(|why| Reason::new(Code::SinkRefuses, why.to_string()))?;
        let prefix = if prefix.is_empty() { String::new() } else { format!("{prefix}/") };
        Ok(ObjectStore { limits: HostLimits::of(&host), client, create_only, url: location.url.clone(), prefix })
    }

    pub(super) fn error(&self, code: Code, name: &str, why: impl Display) -> Reason {
        Reason::new(code, format!("{}/{name}: {why}", self.url))
    }

    /// Creates an object. Returns false if it exists, which an earlier attempt of this same call may have caused.
    pub(super) async fn create(&self, name: &str, body: Bytes) -> Result<bool, Reason> {
        Ok(self.replace(name, None, body).await?.is_some())
    }

    /// Writes an object if it has the `expected` version, or does not exist if that is `None`. Returns its new version,
    /// or `None` if the condition does not hold, which an earlier attempt of this same call may have caused.
    pub(super) async fn replace(
        &self,
        name: &str,
        expected: Option<&ObjectVersion>,
        body: Bytes,
    ) -> Result<Option<ObjectVersion>, Reason> {
        let mode = expected.map_or(PutMode::Create, |version| PutMode::Update(version.0.clone()));
        let put = |client: AmazonS3, path| {
            let (body, mode) = (body.clone(), mode.clone());
            with_hashing(body.len(), async move { client.put_opts(&path, body.into(), mode.into()).await })
        };
        Ok(self.send("writing", name, put).await?.map(|result| ObjectVersion(result.into())))
    }

    /// Reads up to `bytes` bytes from the end of an object.
    pub(super) async fn tail(&self, name: &str, bytes: usize) -> Result<Option<Bytes>, Reason> {
        Ok(self.get(name, Some(GetRange::Suffix(bytes as u64))).await?.map(|(body, _)| body))
    }

    pub(super) async fn download(&self, name: &str) -> Result<Option<Bytes>, Reason> {
        Ok(self.get(name, None).await?.map(|(body, _)| body))
    }

    /// Reads a JSON object.
    pub(super) async fn read<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, Reason> {
        Ok(self.read_with_version(name).await?.map(|(value, _)| value))
    }

    pub(super) async fn read_with_version<T: DeserializeOwned>(
        &self,
        name: &str,
    ) -> Result<Option<(T, ObjectVersion)>, Reason> {
        let Some((body, version)) = self.get(name, None).await? else { return Ok(None) };
        let damaged =
            |error| self.error(Code::SinkRefuses, name, format!("cannot be read ({error}); restore or delete it"));
        Ok(Some((serde_json::from_slice(&body).map_err(damaged)?, version)))
    }

    /// Replaces a JSON object with the result of `change`, unless that is `None`. No concurrent update is lost.
    pub(super) async fn update<T: Serialize + DeserializeOwned>(
        &self,
        name: &str,
        change: impl Fn(Option<T>) -> Option<T>,
    ) -> Result<(), Reason> {
        for _ in 0..MAX_UPDATE_ATTEMPTS {
            let (stored, version) = self.read_with_version(name).await?.unzip();
            let Some(changed) = change(stored).map(|changed| to_json(&changed)) else { return Ok(()) };
            if self.replace(name, version.as_ref(), changed).await?.is_some() {
                return Ok(());
            }
        }
        Err(self.error(Code::SinkUnreachable, name, "the object keeps changing"))
    }

    /// Lists the objects at any depth below `folder`, whose names within it sort after `after`.
    pub(super) async fn list(&self, folder: &str, after: &str) -> Result<Vec<String>, Reason> {
        let list = |client: AmazonS3, path: Path| {
            let offset = after.split('/').fold(path.clone(), |offset, part| offset.join(part));
            let objects = client.list_with_offset(Some(&path), &offset);
            let start = path.as_ref().len() + 1;
            objects.map_ok(move |it| it.location.as_ref().get(start..).unwrap_or_default().to_owned()).try_collect()
        };
        Ok(self.send("listing", folder, list).await?.unwrap_or_default())
    }

    /// Lists the folders in `folder`.
    pub(super) async fn folders(&self, folder: &str) -> Result<Vec<String>, Reason> {
        let list = |client: AmazonS3, path| async move { client.list_with_delimiter(Some(&path)).await };
        let folders = self.send("listing", folder, list).await?.into_iter().flat_map(|it| it.common_prefixes);
        Ok(folders.filter_map(|path| path.filename().map(str::to_owned)).collect())
    }

    pub(super) async fn get(
        &self,
        name: &str,
        range: Option<GetRange>,
    ) -> Result<Option<(Bytes, ObjectVersion)>, Reason> {
        let get = |client: AmazonS3, path| {
            let options = GetOptions { range: range.clone(), ..GetOptions::default() };
            async move {
                let object = client.get_opts(&path, options).await?;
                let version = ObjectVersion(UpdateVersion { e_tag: object.meta.e_tag.clone(), version: None });
                Ok((object.bytes().await?, version))
            }
        };
        self.send("reading", name, get).await
    }

    /// Sends a request, and repeats it for a few seconds after a transient error. Returns `None` if the object does not
    /// exist, or if the request's condition does not hold.
    pub(super) async fn send<T, F: Future<Output = Result<T, Error>>>(
        &self,
        action: &str,
        name: &str,
        request: impl Fn(AmazonS3, Path) -> F,
    ) -> Result<Option<T>, Reason> {
        self.retry(self.path(name)?, request).await.map_err(|failure| self.failed(action, name, &failure))
    }

    pub(super) fn path(&self, name: &str) -> Result<Path, Reason> {
        Path::parse(format!("{}{name}", self.prefix)).map_err(|error| self.error(Code::SinkRefuses, name, error))
    }

    pub(super) fn failed(&self, action: &str, name: &str, failure: &S3Failure) -> Reason {
        let code = if failure.is_transient { Code::SinkUnreachable } else { Code::SinkRefuses };
        self.error(code, name, format_args!("{action} failed: {failure}"))
    }

    /// Like [`ObjectStore::send`], for a caller that needs the kind of failure.
    pub(super) async fn retry<T, F: Future<Output = Result<T, Error>>>(
        &self,
        path: Path,
        request: impl Fn(AmazonS3, Path) -> F,
    ) -> Result<Option<T>, S3Failure> {
        let (started, mut retries) = (Instant::now(), 0);
        loop {
            let permit = self.limits.requests.acquire().await;
            let failure = match Box::pin(request(self.client.clone(), path.clone())).await {
                Ok(response) => return Ok(Some(response)),
                Err(Error::NotFound { .. } | Error::AlreadyExists { .. } | Error::Precondition { .. }) => {
                    return Ok(None);
                }
                Err(error) => S3Failure::of(&error),
            };
            drop(permit);
            let delay = tenure_backoff::delay(FIRST_RETRY_DELAY, RETRY_TIMEOUT, retries);
            if !failure.is_transient || started.elapsed() + delay >= RETRY_TIMEOUT {
                return Err(failure);
            }
            sleep(delay).await;
            retries += 1;
        }
    }
}

/// Runs a request with a body of `bytes` bytes. The library hashes the body when the request is first polled, so that
/// poll happens on a blocking thread if the body is large.
pub(super) async fn with_hashing<T: Send + 'static>(
    bytes: usize,
    request: impl Future<Output = Result<T, Error>> + Send + 'static,
) -> Result<T, Error> {
    let mut request: BoxFuture<'static, _> = Box::pin(request);
    if bytes <= MAX_INLINE_HASH_BYTES {
        return request.await;
    }
    let permit = HASHERS.acquire().await;
    let (result, request) = spawn_blocking(move || ((&mut request).now_or_never(), request)).await?;
    drop(permit);
    match result {
        Some(result) => result,
        None => request.await,
    }
}

pub(super) fn to_json(value: &impl Serialize) -> Bytes {
    serde_json::to_vec(value).expect("the value has only strings as keys").into()
}
