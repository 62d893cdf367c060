//! Parses a connection string, and builds the driver's options from it.

use std::{fmt, time::Duration};

use mysql_async::{ClientIdentity, OptsBuilder, SslOpts};
use rustls::{RootCertStore, pki_types::CertificateDer};
use tenure_document::host::Host;
use tenure_document::percent::decoded;
use tenure_net::reach::{AddressError, Reach};
use tenure_system::pem;
use url::Url;

const DEFAULT_PORT: u16 = 3306;
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// The error for a malformed string. It quotes no part of the string, because any part could belong to the password.
const EXPECTED: &str = "the connection string must have the form mysql://USER:PASSWORD@HOST:PORT/DATABASE, and special \
    characters in the password must be percent-encoded";
/// The name that the server's certificate is compared with if the host name is not to be checked.
///
/// `mysql_async` 0.37.1 ignores a wrong name only if the text of the TLS error contains this word. rustls no longer
/// uses the word, but its error quotes the expected name. rustls verifies the chain first, so no other error is
/// ignored. This name can be removed once the driver matches on the error's type.
const UNCHECKED_NAME: &str = "NotValidForName";

/// A parsed connection string.
pub(super) struct Address {
    pub(super) hosts: Vec<(String, u16)>,
    database: String,
    login: OptsBuilder,
    pub(super) tls: Tls,
    reach: Reach,
}

#[derive(Clone, Default)]
pub(super) struct Tls {
    pub(super) mode: TlsMode,
    ca: Option<String>,
    certificate: Option<String>,
    key: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub(super) enum TlsMode {
    Disabled,
    #[default]
    Preferred,
    Required,
    /// The server's certificate must come from an authority in `ssl-ca`, and may have any name.
    VerifyCa,
    VerifyIdentity,
}

impl Address {
    pub(super) fn parse(text: &str, application_name: &str) -> Result<Address, String> {
        let (scheme, rest) = text.split_once("://").ok_or(EXPECTED)?;
        let (authority, path) = rest.split_once('/').ok_or(EXPECTED)?;
        let (login, hosts) = authority.rsplit_once('@').ok_or(EXPECTED)?;
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        let (database, options) = path.split_once('?').unwrap_or((path, ""));
        let is_mysql = ["mysql", "mariadb"].iter().any(|name| scheme.eq_ignore_ascii_case(name));
        if !is_mysql || database.is_empty() || path.contains('@') {
            return Err(EXPECTED.to_owned());
        }
        let host = |text| {
            let url = Url::parse(&format!("mysql://{text}")).ok()?;
            Some((url.host_str()?.trim_matches(['[', ']']).to_owned(), url.port().unwrap_or(DEFAULT_PORT)))
        };
        let hosts = hosts.split(',').map(host).collect::<Option<_>>().ok_or(EXPECTED)?;
        let login = OptsBuilder::default()
            .user(Some(decoded(user)))
            .pass(Some(decoded(password)))
            .db_name(Some(decoded(database)))
            // Otherwise the server could redirect the driver to any Unix socket on this node.
            .prefer_socket(false)
            .tcp_keepalive(Some(KEEPALIVE_INTERVAL))
            .connect_attribute("program_name", application_name);
        Ok(Address { hosts, database: decoded(database), login, tls: Tls::parse(options)?, reach: Reach::anywhere() })
    }

    /// Limits the addresses, for a connection string that a catalog's row may have chosen.
    pub(super) fn within(self, reach: Reach) -> Address {
        Address { reach, ..self }
    }

    /// Returns the driver's options for the host with this index, without TLS.
    pub(super) async fn options(&self, host: usize) -> Result<OptsBuilder, AddressError> {
        let (name, port) = &self.hosts[host];
        let found = self.reach.addresses(&Host::at(name, *port).to_string(), false).await?;
        let found = Vec::from_iter(found.iter().map(|address| address.ip()));
        Ok(self.login.clone().ip_or_hostname(name).tcp_port(*port).resolved_ips(Some(found)))
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hosts = Vec::from_iter(self.hosts.iter().map(|(name, port)| format!("{name}:{port}")));
        write!(f, "mysql {}/{}", hosts.join(","), self.database)
    }
}

impl Tls {
    fn parse(options: &str) -> Result<Tls, String> {
        let mut tls = Tls::default();
        for option in options.split('&').filter(|option| !option.is_empty()) {
            let (name, value) = option.split_once('=').unwrap_or((option, ""));
            match &*name.to_ascii_lowercase() {
                "ssl-mode" | "ssl_mode" | "sslmode" => tls.mode = TlsMode::parse(value)?,
                "ssl-ca" => tls.ca = Some(decoded(value)),
                "ssl-cert" => tls.certificate = Some(decoded(value)),
                "ssl-key" => tls.key = Some(decoded(value)),
                "charset" if value.to_ascii_lowercase().starts_with("utf8") => (),
                _ => {
                    return Err(format!(
                        "the connection string has the unknown option {name:?}; the options are ssl-mode, ssl-ca, \
                         ssl-cert and ssl-key"
                    ));
                }
            }
        }
        if tls.key.is_some() && tls.certificate.is_none() {
            return Err("ssl-key needs ssl-cert".to_owned());
        }
        tls.mode = match (tls.mode, &tls.ca) {
            (TlsMode::VerifyCa, None) | (TlsMode::Preferred | TlsMode::Required, Some(_)) => TlsMode::VerifyIdentity,
            (mode, _) => mode,
        };
        Ok(tls)
    }

    /// Builds the driver's TLS options. This reads files, so a renewed certificate applies to the next connection.
    pub(super) fn options(&self) -> Result<Option<SslOpts>, String> {
        let options = match self.mode {
            TlsMode::Disabled => return Ok(None),
            TlsMode::Preferred | TlsMode::Required => SslOpts::default().with_danger_accept_invalid_certs(true),
            TlsMode::VerifyCa if !self.has_public_authority()? => self
                .verifying()?
                .with_danger_skip_domain_validation(true)
                .with_danger_tls_hostname_override(Some(UNCHECKED_NAME)),
            TlsMode::VerifyCa | TlsMode::VerifyIdentity => self.verifying()?,
        };
        let Some(certificate) = &self.certificate else { return Ok(Some(options)) };
        let key = self.key.as_ref().unwrap_or(certificate);
        // The driver reads these files again, but its errors do not name them.
        pem::own(("ssl-cert", certificate), ("ssl-key", key), &tenure_system::tls::provider())
            .map_err(|error| error.0)?;
        let path = |parameter, file| pem::path(parameter, file).map_err(|error| error.0);
        let (certificate, key) = (path("ssl-cert", certificate)?, path("ssl-key", key)?);
        Ok(Some(options.with_client_identity(Some(ClientIdentity::new(certificate.into(), key.into())))))
    }

    /// True if the operating system trusts one of the authorities too. Anyone can get a certificate from a public
    /// authority, so only the name then proves anything about the server.
    fn has_public_authority(&self) -> Result<bool, String> {
        let system = rustls_native_certs::load_native_certs().certs;
        Ok(self.authorities()?.iter().any(|root| system.contains(root)))
    }

    fn verifying(&self) -> Result<SslOpts, String> {
        let roots = self.authorities()?.iter().map(|root| root.to_vec().into()).collect();
        Ok(SslOpts::default().with_disable_built_in_roots(true).with_root_certs(roots))
    }

    fn authorities(&self) -> Result<Vec<CertificateDer<'static>>, String> {
        if let Some(file) = &self.ca {
            return pem::certificates("ssl-ca", file).map_err(|error| error.0);
        }
        let mut system = rustls_native_certs::load_native_certs().certs;
        // One invalid certificate would make the driver refuse all of them.
        system.retain(|root| RootCertStore::empty().add(root.clone()).is_ok());
        Ok(system)
    }
}

impl TlsMode {
    fn parse(text: &str) -> Result<TlsMode, String> {
        match &*text.to_ascii_lowercase().replace('-', "_") {
            "disabled" | "disable" => Ok(TlsMode::Disabled),
            "preferred" | "prefer" => Ok(TlsMode::Preferred),
            "required" | "require" => Ok(TlsMode::Required),
            "verify_ca" => Ok(TlsMode::VerifyCa),
            "verify_identity" | "verify_full" => Ok(TlsMode::VerifyIdentity),
            _ => Err(format!("ssl-mode is {text:?}; use DISABLED, PREFERRED, REQUIRED, VERIFY_CA or VERIFY_IDENTITY")),
        }
    }
}

#[cfg(test)]
mod tests {
    use mysql_async::Opts;

    use super::*;

    #[tokio::test]
    async fn a_connection_string_may_list_several_hosts() {
        let address = Address::parse("MariaDB://me:p%2Fw@d@a,[::1]:3307/crm?ssl-ca=/ca.pem", "").unwrap();
        assert_eq!((&*address.to_string(), address.tls.mode), ("mysql a:3306,::1:3307/crm", TlsMode::VerifyIdentity));
        assert_eq!(Opts::from(address.options(1).await.unwrap()).pass(), Some("p/w@d"));
    }

    #[test]
    fn hostname_verification_is_skipped_only_in_verify_ca_mode_with_a_custom_ca() {
        for (options, mode) in [
            ("ssl-mode=VERIFY_CA&ssl-ca=/ca.pem", TlsMode::VerifyCa),
            ("ssl-ca=/ca.pem&sslmode=verify-ca", TlsMode::VerifyCa),
            ("ssl-mode=VERIFY_CA", TlsMode::VerifyIdentity),
            ("ssl-mode=REQUIRED&ssl-ca=/ca.pem", TlsMode::VerifyIdentity),
            ("ssl-mode=VERIFY_IDENTITY&ssl-ca=/ca.pem", TlsMode::VerifyIdentity),
            ("ssl-mode=DISABLED&ssl-ca=/ca.pem", TlsMode::Disabled),
        ] {
            assert_eq!(Tls::parse(options).unwrap().mode, mode, "{options}");
        }
    }

    #[test]
    fn an_error_never_shows_the_password() {
        for rest in [
            "me:SECRET@h",
            "me:SECRET@h/",
            "me:a/SECRET@h/d",
            "me:a@b/c?SECRET@h/d",
            "me:SECRET@h:x/d",
            "me:SECRET@h/d?socket=/s",
        ] {
            let error = Address::parse(&format!("mysql://{rest}"), "").err().expect(rest);
            assert!(!error.contains("SECRET"), "{error}");
        }
    }
}
