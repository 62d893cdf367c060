//! The identity of this process, which is reloaded when its files change.

use std::{
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use parking_lot::RwLock;
use tenure_system::error::StartError;
use tokio::time::sleep;
use tracing::{info, warn};

use crate::{
    access::ExpiryReminder,
    authority,
    authority::TlsConfigs,
    certificates,
    certificates::CertificateFiles,
    derive::IdentityError,
    secret::{SecretSource, Secrets},
};

/// The interval between checks for a changed secret or certificate file.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);

/// The identity of a node in a cluster that has a secret.
#[derive(Debug)]
pub struct Identity {
    pub(crate) node: String,
    /// The host names at which clients reach this node's API.
    pub(crate) names: Vec<String>,
    /// Certificate files supplied by the operator. They replace the certificates derived from the secret.
    pub(crate) own: Option<CertificateFiles>,
    /// Whether peers and clients without the secret are accepted too.
    pub(crate) open: bool,
    pub(crate) now: RwLock<Arc<DerivedKeys>>,
    /// Tracks today's warnings about API tokens that will soon expire.
    pub reminder: ExpiryReminder,
}

/// The keys and TLS configurations derived from the current secrets.
#[derive(Debug)]
pub struct DerivedKeys {
    /// The cluster secrets.
    pub secrets: Secrets,
    /// The TLS configurations for outgoing and incoming connections.
    pub tls: TlsConfigs,
    /// The expiry time of the certificate that the operator supplied, in Unix seconds.
    pub certificate_expires: Option<u64>,
    /// A hash of the operator's certificate files, used to detect changes.
    pub(crate) files_hash: u64,
}

impl Identity {
    /// Creates the identity of the node named `node`. `names` are the host names of its API. If `open` is true, peers
    /// without the cluster secret are accepted too. This is needed while a secret is being added to a running cluster.
    ///
    /// # Errors
    /// Fails if no valid secret can be read from `source`, or if one of the operator's certificate files cannot be
    /// used.
    pub fn new(
        node: &str,
        names: Vec<String>,
        source: &SecretSource,
        own: Option<CertificateFiles>,
        open: bool,
    ) -> Result<Arc<Identity>, StartError> {
        if let SecretSource::File(path) = source {
            tenure_system::secret::protect_file(path);
        }
        let secrets = source.read().map_err(|why| StartError(format!("cannot load the cluster secret: {why}")))?;
        let keys =
            DerivedKeys::of(node, &names, secrets, own.as_ref()).map_err(|error| StartError(error.to_string()))?;
        let (node, now) = (node.to_owned(), RwLock::new(Arc::new(keys)));
        Ok(Arc::new(Identity { node, names, own, open, now, reminder: ExpiryReminder::default() }))
    }

    /// Returns whether nodes authenticate each other with a certificate authority that the operator supplied.
    pub fn has_own_authority(&self) -> bool {
        self.own.as_ref().is_some_and(|own| own.ca.is_some())
    }

    /// Returns whether peers and clients without the secret are accepted too.
    pub fn is_open(&self) -> bool {
        self.open
    }

    /// Returns one encryption key for each cluster secret. Sealed secrets are not encrypted with these keys directly.
    /// They are encrypted with keys from the keyring, and the returned keys encrypt the keyring.
    pub fn sealing_keys(&self) -> Vec<[u8; 32]> {
        self.now().secrets.sealing_keys()
    }

    /// Returns the keys that are currently in effect.
    pub fn now(&self) -> Arc<DerivedKeys> {
        Arc::clone(&self.now.read())
    }

    /// Periodically reloads the secret and the certificate files, and warns when a certificate is about to expire.
    /// Existing connections are not affected.
    pub async fn follow(self: Arc<Self>, source: SecretSource) {
        let (mut last_error, mut warned) = (String::new(), None);
        loop {
            let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
            let warning = self.now().certificate_expires.and_then(|at| certificates::expiry_warning(at, now));
            // Log the warning only when its text changes. The text includes the number of days left, so this happens
            // once a day.
            if let Some(warning) = warning.as_ref().filter(|_| warning != warned) {
                warn!("{warning}");
            }
            warned = warning;
            sleep(RELOAD_INTERVAL).await;
            let changed = source.read().map_err(Into::into).and_then(|secrets| self.change(secrets));
            match changed.map_err(|error| error.to_string()) {
                Ok(true) => info!(
                    "reloaded the cluster secret; number of accepted secrets: {}",
                    self.now().secrets.iter().count()
                ),
                Ok(false) => last_error.clear(),
                Err(why) if why == last_error => (),
                Err(why) => {
                    warn!("cannot reload the cluster secret or TLS certificates; keeping the current ones: {why}");
                    last_error = why;
                }
            }
        }
    }

    fn change(&self, secrets: Secrets) -> Result<bool, IdentityError> {
        let (now, files_hash) = (self.now(), self.own.as_ref().map_or(0, CertificateFiles::content_hash));
        let has_changed = secrets != now.secrets;
        if !has_changed && files_hash == now.files_hash {
            return Ok(false);
        }
        let keys = DerivedKeys::of(&self.node, &self.names, secrets, self.own.as_ref())?;
        *self.now.write() = Arc::new(keys);
        if files_hash != now.files_hash {
            info!("reloaded the TLS certificates");
        }
        Ok(has_changed)
    }
}

impl DerivedKeys {
    fn of(
        node: &str,
        names: &[String],
        secrets: Secrets,
        own: Option<&CertificateFiles>,
    ) -> Result<DerivedKeys, IdentityError> {
        secrets.iter().for_each(tenure_system::secret::protect);
        // Hash the files before loading them, so that a change in between is detected by the next check.
        let files_hash = own.map_or(0, CertificateFiles::content_hash);
        let mut tls = authority::tls_configs(node, names, &secrets)?;
        own.map_or(Ok(()), |own| own.apply_to(&mut tls))?;
        Ok(DerivedKeys { secrets, tls, certificate_expires: own.and_then(CertificateFiles::expires), files_hash })
    }
}
