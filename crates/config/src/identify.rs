//! Loads the identity of a node or a director.

use std::sync::Arc;

use tenure_connector::world::World;
use tenure_identity::{Identity, secret::SecretSource};
use tenure_system::error::StartError;

use crate::Config;

/// Builds the identity with which this process authenticates itself and verifies other nodes. Returns `None` if the
/// cluster has no secret. If the identity comes from files, a task in `world` reloads it when they change.
pub fn load(config: &Config, world: &dyn World) -> Result<Option<Arc<Identity>>, StartError> {
    let Some(secret) = &config.secret else { return Ok(None) };
    let own = config.certificates.clone();
    let identity = Identity::new(config.name.as_str(), config.names(), secret, own, config.insecure)?;
    if matches!(secret, SecretSource::File(_)) || config.certificates.is_some() {
        world.spawn(Box::pin(Arc::clone(&identity).follow(secret.clone())));
    }
    Ok(Some(identity))
}
