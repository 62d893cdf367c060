//! From a connection string to a client. No message shows its password.

use std::{fmt, path::PathBuf, time::Duration};

use mongodb::{
    Client, Database,
    error::{Error, ErrorKind},
    options::{ClientOptions, ReadConcern, ReadPreference, Tls, WriteConcern},
};
use tenure_core::flow::{
    Reason,
    reason::Code,
    spec::{HIDDEN, Secret},
};

use super::error::{Consequence, consequence, spoken};

/// A server that is well is found, and answers a small question, within this time.
pub(super) const ANSWER_MAX: Duration = Duration::from_millis(2500);

/// The driver is built without compression, and would reject these options. The server never requires it.
const IGNORED_OPTIONS: [&str; 3] = ["compressors", "zlibCompressionLevel", "zstdCompressionLevel"];
/// Where Debian and Alpine, Red Hat, SUSE and macOS keep the system's certificate authorities.
const SYSTEM_BUNDLES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

const NO_DATABASE: &str = "it names no database; write mongodb://HOST/DATABASE, with any options after it, and add \
                           authSource=admin if the user was created in admin";
const NO_IAM: &str = "authMechanism=MONGODB-AWS (IAM) is not supported; create a database user with a password, write \
                      mongodb://USER:PASSWORD@HOST/DATABASE, and remove authMechanism and authSource=$external";

/// A client of one database. It connects when it is asked something.
pub struct MongoDbClient {
    /// Where commands go.
    pub database: Database,
    /// `host:port/database`.
    place: String,
}

impl MongoDbClient {
    /// A client for a tool that looks at a sink from outside, such as `tenure verify`.
    ///
    /// # Errors
    /// The secret is missing here, or is no connection string with a database.
    pub async fn inspecting(url: &Secret, application_name: &str) -> Result<MongoDbClient, Reason> {
        MongoDbClient::new(&crate::secret::resolve(url)?, application_name).await
    }

    pub(super) async fn new(url: &str, application_name: &str) -> Result<MongoDbClient, Reason> {
        let mut options = parse_url(url).await?;
        let name = options.default_database.clone();
        let name = name.ok_or_else(|| unusable(NO_DATABASE))?;
        let hosts: Vec<String> = options.hosts.iter().map(ToString::to_string).collect();
        // The server takes no longer name.
        options.app_name = Some(application_name[..application_name.floor_char_boundary(128)].to_owned());
        options.server_selection_timeout.get_or_insert(ANSWER_MAX);
        // Whatever the string says: what only a minority knows can be taken back, and repeating is the committer's job.
        options.write_concern = Some(WriteConcern::majority());
        options.read_concern = Some(ReadConcern::majority());
        options.selection_criteria = Some(ReadPreference::Primary.into());
        options.retry_writes = Some(false);
        let client = Client::with_options(options).map_err(|error| unusable(spoken(&error)))?;
        Ok(MongoDbClient { database: client.database(&name), place: format!("{}/{name}", hosts.join(",")) })
    }

    /// An error of the driver, told of this place: the server's refusal, or that it is gone.
    pub fn blame(&self, error: &Error) -> Reason {
        let is_gone = consequence(error) == Consequence::Lost;
        self.reason(if is_gone { Code::SinkUnreachable } else { Code::SinkRefuses }, spoken(error))
    }

    pub(super) fn reason(&self, code: Code, detail: impl fmt::Display) -> Reason {
        Reason::new(code, format!("{self}: {detail}"))
    }
}

impl fmt::Display for MongoDbClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "mongodb {}", self.place)
    }
}

/// Reads a connection string, and looks up a `mongodb+srv` name.
pub(crate) async fn parse_url(url: &str) -> Result<ClientOptions, Reason> {
    let rest = url.strip_prefix("mongodb://").or_else(|| url.strip_prefix("mongodb+srv://"));
    let rest = rest.ok_or_else(|| unusable("it must start with mongodb:// or mongodb+srv://"))?;
    let error = match ClientOptions::parse(supported_options(url)?).await {
        Ok(options) => return Ok(with_system_authorities(options)),
        Err(error) => error,
    };
    // The driver quotes what it cannot read, and may have taken a part of the password for something else.
    let user = rest.rsplit_once('@').map_or("", |(user, _)| user);
    let password = user.split_once(':').map_or("", |(_, password)| password);
    if user.contains(['/', '?', '#', '@', '[', ']']) || password.contains(':') {
        return Err(unusable("it needs an encoded password and user: %40 for @, %2F for /, %3A for :, %3F for ?"));
    }
    let words = if password.is_empty() { spoken(&error) } else { spoken(&error).replace(password, HIDDEN) };
    let code =
        if matches!(*error.kind, ErrorKind::DnsResolve { .. }) { Code::SinkUnreachable } else { Code::SinkRefuses };
    Err(Reason { code, ..unusable(words) })
}

/// The connection string without the options that are ignored.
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

/// The driver takes certificate authorities only as one file. On a system without a bundle it uses Mozilla's list,
/// which is built into it.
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
    Reason::new(Code::SinkRefuses, format!("the url of mongodb: {why}"))
}
