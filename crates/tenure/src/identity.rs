//! Who belongs to a cluster: every node that knows its secret. From it every node derives the same certificate authority, which
//! signs the certificates that the node makes itself at its start, and the key of the tokens with which people call
//! the API. Nobody is asked, no certificate expires, and nothing is written down.

pub mod access;
pub mod authority;
pub mod certificates;
mod gate;
pub mod http;
pub mod secret;
pub mod transport;

use std::{
    sync::{Arc, PoisonError, RwLock},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use tokio::time::sleep;
use tracing::{info, warn};

pub use gate::{Caller, TlsGate};
pub use tenure_store_embedded::Stream;

use access::Reminder;
use authority::{Broken, Ends};
use certificates::Files;
use secret::{SecretSource, Secrets};

/// How often it is looked whether the secret has changed.
const LOOK_EVERY: Duration = Duration::from_secs(5);

/// A node of a cluster that has a secret.
#[derive(Debug)]
pub struct Identity {
    node: String,
    /// Under which others reach its API.
    names: Vec<String>,
    /// What it shows and trusts instead of what follows from the secret.
    own: Option<Files>,
    /// Whether callers without the secret are taken, too.
    open: bool,
    now: RwLock<Arc<DerivedKeys>>,
    /// Of tokens that it was shown.
    pub reminder: Reminder,
}

/// What follows from the secret as it is now.
#[derive(Debug)]
pub struct DerivedKeys {
    /// The secret.
    pub secrets: Secrets,
    /// How others are called, and call.
    pub ends: Ends,
    /// When the operator's own certificate expires, in Unix seconds.
    pub certificate_expires: Option<u64>,
    /// Of the people's own certificates.
    mark: u64,
}

impl Identity {
    /// Of a node with that name, whose API is called under `names`. `open` is for a cluster that is about to get its
    /// secret: who has none takes part as before.
    ///
    /// # Errors
    /// The source has no secret, or one of the people's own certificates cannot be used.
    pub fn new(
        node: &str,
        names: Vec<String>,
        source: &SecretSource,
        own: Option<Files>,
        open: bool,
    ) -> Result<Arc<Identity>, String> {
        if let SecretSource::File(path) = source {
            tenure_connect::secret::protect_file(path);
        }
        let secrets = source.read().map_err(|why| format!("the cluster's secret: {why}"))?;
        let known = DerivedKeys::of(node, &names, secrets, own.as_ref()).map_err(|error| error.to_string())?;
        let (node, now) = (node.to_owned(), RwLock::new(Arc::new(known)));
        Ok(Arc::new(Identity { node, names, own, open, now, reminder: Reminder::default() }))
    }

    /// Whether nodes know each other by certificates that people made.
    pub fn has_own_authority(&self) -> bool {
        self.own.as_ref().is_some_and(|own| own.ca.is_some())
    }

    /// Whether callers without the secret are taken, too.
    pub fn is_open(&self) -> bool {
        self.open
    }

    /// For each secret, the key that wraps the keys of sealed secrets.
    pub fn sealing_keys(&self) -> Vec<[u8; 32]> {
        self.now().secrets.sealing_keys()
    }

    /// What counts now.
    pub fn now(&self) -> Arc<DerivedKeys> {
        Arc::clone(&self.now.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Takes over what the source says from now on. Connections that are there stay as they are.
    pub async fn follow(self: Arc<Self>, source: SecretSource) {
        let (mut told, mut warned) = (String::new(), None);
        loop {
            let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
            let warning = self.now().certificate_expires.and_then(|at| certificates::expiry_warning(at, now));
            // The text changes once a day.
            if let Some(warning) = warning.as_ref().filter(|_| warning != warned) {
                warn!("{warning}");
            }
            warned = warning;
            sleep(LOOK_EVERY).await;
            match source.read().and_then(|secrets| self.change(secrets).map_err(|error| error.to_string())) {
                Ok(true) => info!("the cluster's secret has changed: {} are taken", self.now().secrets.iter().count()),
                Ok(false) => told.clear(),
                Err(why) if why == told => (),
                Err(why) => {
                    warn!("the secret and the certificates stay as they were: {why}");
                    told = why;
                }
            }
        }
    }

    fn change(&self, secrets: Secrets) -> Result<bool, Broken> {
        let (now, mark) = (self.now(), self.own.as_ref().map_or(0, Files::mark));
        let has_changed = secrets != now.secrets;
        if !has_changed && mark == now.mark {
            return Ok(false);
        }
        let known = DerivedKeys::of(&self.node, &self.names, secrets, self.own.as_ref())?;
        *self.now.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(known);
        if mark != now.mark {
            info!("other certificates are shown and trusted from now on");
        }
        Ok(has_changed)
    }
}

impl DerivedKeys {
    fn of(node: &str, names: &[String], secrets: Secrets, own: Option<&Files>) -> Result<DerivedKeys, Broken> {
        secrets.iter().for_each(tenure_connect::secret::protect);
        // Read before the files are, so that a change in between is seen later.
        let mark = own.map_or(0, Files::mark);
        let mut ends = authority::ends(node, names, &secrets)?;
        own.map_or(Ok(()), |own| own.change(&mut ends))?;
        Ok(DerivedKeys { secrets, ends, certificate_expires: own.and_then(Files::expires), mark })
    }
}
