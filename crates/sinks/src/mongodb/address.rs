//! Builds a MongoDB client from a connection string. No error message shows the password.

use std::{fmt, path::PathBuf, time::Duration};

use mongodb::{
    Client, Database,
    error::{Error, ErrorKind},
    options::{ClientOptions, ReadConcern, ReadPreference, Tls, WriteConcern},
};
use tenure_document::flow::{
    Reason,
    reason::Code,
    spec::{HIDDEN, Secret},
};
use tenure_net::reach::Reach;
use tenure_system::pem;

use super::error::{ErrorClass, error_class, error_message};

/// Timeout for selecting a server, and for small requests such as a ping.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_millis(2500);

/// How long a pooled connection may be idle, unless `maxIdleTimeMS` is set. By default the driver never closes one.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Compression options, which are removed from the connection string. The driver is built without compression and would
/// reject them, and the server never requires compression.
const IGNORED_OPTIONS: [&str; 3] = ["compressors", "zlibCompressionLevel", "zstdCompressionLevel"];
/// The paths of the system's CA bundle on Debian and Alpine, Red Hat, SUSE, and macOS.
const SYSTEM_BUNDLES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

const NO_DATABASE: &str = "no database is named in the URL; write mongodb://HOST/DATABASE, with any options after it, \
    and add authSource=admin if the user was created in the admin database";
const NO_IAM: &str = "authMechanism=MONGODB-AWS (IAM) is not supported; create a database user with a password, write \
    mongodb://USER:PASSWORD@HOST/DATABASE, and remove authMechanism and authSource=$external";

/// A client for one database. It connects on first use.
pub struct MongoDbClient {
    /// The database that commands are sent to.
    pub database: Database,
    /// The address to show in messages, as `host:port/database`.
    address: String,
}

impl MongoDbClient {
    /// Creates a client for a tool that inspects a sink, such as `tenure verify`.
    ///
    /// # Errors
    /// Fails if the secret is missing on this machine, or is not a connection string that names a database.
    pub async fn inspecting(url: &Secret, application_name: &str) -> Result<MongoDbClient, Reason> {
        MongoDbClient::new(&tenure_system::secret::resolve(url)?, &Reach::anywhere(), application_name).await
    }

    pub(super) async fn new(url: &str, reach: &Reach, application_name: &str) -> Result<MongoDbClient, Reason> {
        let mut options = parse_url(url).await?;
        super::reach::check(url, &options, reach).await?;
        let name = options.default_database.clone();
        let name = name.ok_or_else(|| unusable(NO_DATABASE))?;
        let hosts: Vec<String> = options.hosts.iter().map(ToString::to_string).collect();
        // The server limits the application name to 128 bytes.
        options.app_name = Some(application_name[..application_name.floor_char_boundary(128)].to_owned());
        options.server_selection_timeout.get_or_insert(RESPONSE_TIMEOUT);
        options.max_idle_time.get_or_insert(IDLE_TIMEOUT);
        // These settings override the connection string. Majority reads and writes are required, because a write that
        // has reached only a minority of the replica set can be rolled back. The driver's write retries are disabled,
        // because Tenure retries failed commits itself.
        options.write_concern = Some(WriteConcern::majority());
        options.read_concern = Some(ReadConcern::majority());
        options.selection_criteria = Some(ReadPreference::Primary.into());
        options.retry_writes = Some(false);
        let client = Client::with_options(options).map_err(|error| unusable(error_message(&error)))?;
        Ok(MongoDbClient { database: client.database(&name), address: format!("{}/{name}", hosts.join(",")) })
    }

    /// Converts a driver error into a reason that names this database: `sink_unreachable` if the connection was lost,
    /// otherwise `sink_refuses`.
    pub fn error_reason(&self, error: &Error) -> Reason {
        let is_gone = error_class(error) == ErrorClass::Unavailable;
        self.reason(if is_gone { Code::SinkUnreachable } else { Code::SinkRefuses }, error_message(error))
    }

    pub(super) fn reason(&self, code: Code, detail: impl fmt::Display) -> Reason {
        Reason::new(code, format!("{self}: {detail}"))
    }
}

impl fmt::Display for MongoDbClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "mongodb {}", self.address)
    }
}

/// Parses a connection string, and resolves the name in a `mongodb+srv` URL.
pub async fn parse_url(url: &str) -> Result<ClientOptions, Reason> {
    let rest = url.strip_prefix("mongodb://").or_else(|| url.strip_prefix("mongodb+srv://"));
    let rest = rest.ok_or_else(|| unusable("it must start with mongodb:// or mongodb+srv://"))?;
    let error = match ClientOptions::parse(supported_options(url)?).await {
        Ok(options) => return with_pem_paths(options).map(with_system_authorities),
        Err(error) => error,
    };
    // Extract the credentials so that they can be kept out of error messages. The driver's error quotes the text that
    // it cannot parse, which may be part of the password.
    let user = rest.rsplit_once('@').map_or("", |(user, _)| user);
    let password = user.split_once(':').map_or("", |(_, password)| password);
    if user.contains(['/', '?', '#', '@', '[', ']']) || password.contains(':') {
        return Err(unusable(
            "the user name and password must be percent-encoded: %40 for @, %2F for /, %3A for :, %3F for ?",
        ));
    }
    let message =
        if password.is_empty() { error_message(&error) } else { error_message(&error).replace(password, HIDDEN) };
    let code =
        if matches!(*error.kind, ErrorKind::DnsResolve { .. }) { Code::SinkUnreachable } else { Code::SinkRefuses };
    Err(Reason { code, ..unusable(message) })
}

/// Returns the connection string without the options listed in `IGNORED_OPTIONS`.
fn supported_options(url: &str) -> Result<String, Reason> {
    let Some((address, options)) = url.split_once('?') else { return Ok(url.to_owned()) };
    let mut kept = Vec::new();
    for option in options.split('&') {
        if option.eq_ignore_ascii_case("authMechanism=MONGODB-AWS") {
            return Err(unusable(NO_IAM));
        }
        let name = option.split('=').next().unwrap_or_default();
        if !IGNORED_OPTIONS.iter().any(|ignored| ignored.eq_ignore_ascii_case(name)) {
            kept.push(option);
        }
    }
    Ok(format!("{address}?{}", kept.join("&")))
}

/// Replaces each PEM file that the URL gives as `env:NAME` with a path, because the driver reads only files.
fn with_pem_paths(mut options: ClientOptions) -> Result<ClientOptions, Reason> {
    if let Some(Tls::Enabled(tls)) = &mut options.tls {
        let files = [("tlsCAFile", &mut tls.ca_file_path), ("tlsCertificateKeyFile", &mut tls.cert_key_file_path)];
        for (option, file) in files {
            if let Some(file) = file {
                let path = pem::path(option, &file.to_string_lossy()).map_err(unusable)?;
                *file = path;
            }
        }
    }
    Ok(options)
}

/// Sets the system's CA bundle as the CA file, unless the URL already names a CA file. The MongoDB driver accepts
/// certificate authorities only as a single file. If the system has no bundle, the driver uses its built-in copy of
/// Mozilla's list.
fn with_system_authorities(mut options: ClientOptions) -> ClientOptions {
    if let Some(Tls::Enabled(tls)) = &mut options.tls
        && tls.ca_file_path.is_none()
    {
        let named = std::env::var_os("SSL_CERT_FILE").filter(|path| !path.is_empty()).map(PathBuf::from);
        tls.ca_file_path = named.or_else(|| SYSTEM_BUNDLES.into_iter().map(PathBuf::from).find(|path| path.is_file()));
    }
    options
}

fn unusable(why: impl fmt::Display) -> Reason {
    Reason::new(Code::SinkRefuses, format!("cannot use the MongoDB URL: {why}"))
}
