//! The control planes that have registered with the cluster, and the rules for changing their registrations.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tenure_document::{
    base_url::BaseUrl,
    flow::spec::{HasSecrets, Secret},
    text::is_unprintable,
};

/// Maximum number of registered control planes. All registrations share one store entry, so that one guarded commit can
/// enforce rules that involve several of them.
pub const MAX_CONTROL_PLANES: usize = 16;
/// Maximum length of a control plane's ID, which is stored with each of its transfers.
pub const MAX_ID_BYTES: usize = 256;

/// All registered control planes, by ID.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ControlPlaneRegistry {
    /// The registrations, by the ID of the control plane.
    pub planes: BTreeMap<String, ControlPlaneRecord>,
}

/// The registration of one control plane.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ControlPlaneRecord {
    /// The control plane's ID, which is also the `sub` claim of its tokens.
    pub id: String,
    /// The base URL for notifications.
    pub endpoint: BaseUrl,
    /// The credentials for both directions, if the control plane uses OAuth 2.0.
    pub oauth2: Option<ControlPlaneOAuth2>,
}

/// The OAuth 2.0 credentials in a registration.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ControlPlaneOAuth2 {
    /// The URL from which the cluster requests access tokens for its notifications.
    pub token_url: String,
    /// The client ID for token requests.
    pub client_id: String,
    /// The client secret for token requests. It is sealed in the store.
    pub client_secret: Secret,
    /// The public keys that verify the control plane's tokens.
    pub keys: TokenKeys,
    /// The required `iss` claim of the control plane's tokens, if the registration names one.
    pub issuer: Option<String>,
}

/// The location of a JSON Web Key Set.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TokenKeys {
    /// The key set is fetched from this URL.
    Url(String),
    /// The key set itself.
    Inline(serde_json::Value),
}

/// The sender of a request, as far as its credentials show.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Requester {
    /// The request has no valid credentials, and the settings require none.
    Anonymous,
    /// The request has the configured fixed header.
    Operator,
    /// The request has a token for this control plane ID from the configured issuer.
    Issued(String),
    /// The request has a token that was verified with the keys in this control plane's registration.
    Registered(String),
}

/// A requested change to the registry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RegistryChange {
    /// Creates or replaces a registration.
    Put(Box<ControlPlaneRecord>),
    /// Deletes the registration with this ID.
    Delete(String),
}

/// The reason why a change to the registry is rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RegistryDenial {
    /// The change requires credentials.
    Unauthenticated,
    /// A control plane tried to change the registration of another.
    NotOwn,
    /// There is no registration to delete.
    Unknown,
    /// The registry already has [`MAX_CONTROL_PLANES`] registrations.
    Full,
}

impl Requester {
    /// Returns the ID of the control plane, if the credentials identify one.
    pub fn control_plane(&self) -> Option<&str> {
        match self {
            Requester::Issued(id) | Requester::Registered(id) => Some(id),
            Requester::Anonymous | Requester::Operator => None,
        }
    }
}

impl ControlPlaneRegistry {
    /// Returns true if any registration has keys. Every request then needs credentials, because otherwise a control
    /// plane could act on the transfers of another by leaving out its token.
    pub fn requires_credentials(&self) -> bool {
        self.planes.values().any(|plane| plane.oauth2.is_some())
    }

    /// Returns the registry after `change`, or `None` if the change has no effect. Secrets must be in the same form,
    /// sealed or not, on both sides.
    ///
    /// # Errors
    /// Returns the reason why `requester` may not make the change.
    pub fn changed(
        &self,
        requester: &Requester,
        change: &RegistryChange,
    ) -> Result<Option<ControlPlaneRegistry>, RegistryDenial> {
        let (id, wanted) = match change {
            RegistryChange::Put(record) => (&record.id, Some(&**record)),
            RegistryChange::Delete(id) => (id, None),
        };
        let existing = self.planes.get(id);
        if requester.control_plane().is_some_and(|own| own != id) {
            return Err(RegistryDenial::NotOwn);
        }
        // The request that made credentials necessary had none. A repeat of that request must still succeed.
        if wanted.is_some() && wanted == existing {
            return Ok(None);
        }
        let is_authenticated = match requester {
            Requester::Anonymous => !self.requires_credentials(),
            // The registration may have been deleted since the token was verified.
            Requester::Registered(_) => existing.is_some_and(|it| it.oauth2.is_some()),
            Requester::Operator | Requester::Issued(_) => true,
        };
        if !is_authenticated {
            return Err(RegistryDenial::Unauthenticated);
        }
        let mut next = self.clone();
        match wanted {
            Some(_) if existing.is_none() && self.planes.len() >= MAX_CONTROL_PLANES => {
                return Err(RegistryDenial::Full);
            }
            Some(record) => next.planes.insert(id.clone(), record.clone()),
            None => Some(next.planes.remove(id).ok_or(RegistryDenial::Unknown)?),
        };
        Ok(Some(next))
    }

    /// Chooses the destination of a transfer's notifications. `caller` is the control plane that created the transfer,
    /// if it was identified. `configured` is `dps.control-plane`, and `callback` is the address from the message.
    pub fn destination<'a>(
        &'a self,
        caller: Option<&str>,
        configured: Option<&'a BaseUrl>,
        callback: Option<&'a BaseUrl>,
    ) -> Option<NotificationTarget<'a>> {
        let own = caller.and_then(|id| self.planes.get(id));
        // An identified control plane must not be able to send notifications with the credentials of another.
        let only = self.planes.values().next().filter(|_| self.planes.len() == 1 && caller.is_none());
        own.map(NotificationTarget::Registered)
            .or(configured.map(NotificationTarget::Configured))
            .or(callback.map(NotificationTarget::Callback))
            .or(only.map(NotificationTarget::Registered))
    }
}

/// The destination of a notification. The variant determines which credentials may be sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NotificationTarget<'a> {
    /// A registered control plane.
    Registered(&'a ControlPlaneRecord),
    /// The URL in the settings.
    Configured(&'a BaseUrl),
    /// The callback address in the message that created the transfer.
    Callback(&'a BaseUrl),
}

impl ControlPlaneRecord {
    /// Validates a registration that was read from an export.
    ///
    /// # Errors
    /// Returns a description of the first problem.
    pub fn check(&self) -> Result<(), InvalidRegistration> {
        check_id(&self.id).map_err(InvalidRegistration::Id)?;
        if self.has_secret(|secret| matches!(secret, Secret::Env(_) | Secret::File(_))) {
            return Err(InvalidRegistration::SecretReference);
        }
        Ok(())
    }
}

/// The ID of a control plane or a data plane is not valid. The message follows the name of the ID's field.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("must have 1 to {MAX_ID_BYTES} bytes, no control characters, and must not be . or ..")]
pub struct InvalidPlaneId;

/// Why a control plane's registration cannot be imported.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum InvalidRegistration {
    /// The ID is not valid.
    #[error("its ID {0}")]
    Id(InvalidPlaneId),
    /// The client secret refers to a variable or a file.
    #[error("its client secret must be a value, not a reference to a variable or file")]
    SecretReference,
}

/// Validates the ID of a control plane or data plane.
///
/// # Errors
/// Returns a description of the expected form.
pub fn check_id(id: &str) -> Result<(), InvalidPlaneId> {
    if id.is_empty() || id.len() > MAX_ID_BYTES || id.contains(is_unprintable) || matches!(id, "." | "..") {
        return Err(InvalidPlaneId);
    }
    Ok(())
}

impl HasSecrets for ControlPlaneRecord {
    fn change_secrets(&mut self, change: &mut dyn FnMut(&mut Secret)) {
        self.oauth2.iter_mut().for_each(|oauth2| change(&mut oauth2.client_secret));
    }
}

impl HasSecrets for ControlPlaneRegistry {
    fn change_secrets(&mut self, change: &mut dyn FnMut(&mut Secret)) {
        self.planes.values_mut().for_each(|plane| plane.change_secrets(change));
    }
}

#[cfg(test)]
mod tests {
    use super::{RegistryDenial::*, Requester::*, *};

    fn url(host: &str) -> BaseUrl {
        BaseUrl::new(&format!("https://{host}.example")).unwrap()
    }

    fn plain(id: &str) -> ControlPlaneRecord {
        ControlPlaneRecord { id: id.to_owned(), endpoint: url(id), oauth2: None }
    }

    fn with_keys(id: &str) -> ControlPlaneRecord {
        let oauth2 = ControlPlaneOAuth2 {
            token_url: url("tokens").to_string(),
            client_id: "us".to_owned(),
            client_secret: Secret::Value("secret".to_owned()),
            keys: TokenKeys::Url(url("keys").to_string()),
            issuer: None,
        };
        ControlPlaneRecord { oauth2: Some(oauth2), ..plain(id) }
    }

    fn registry(records: impl IntoIterator<Item = ControlPlaneRecord>) -> ControlPlaneRegistry {
        ControlPlaneRegistry { planes: records.into_iter().map(|it| (it.id.clone(), it)).collect() }
    }

    fn put(record: ControlPlaneRecord) -> RegistryChange {
        RegistryChange::Put(Box::new(record))
    }

    #[test]
    fn an_authenticated_control_plane_can_change_only_its_own_registration() {
        let before = registry([with_keys("a"), with_keys("b")]);
        for (requester, expected) in [
            (Operator, Ok(true)),
            (Issued("a".into()), Ok(true)),
            (Registered("a".into()), Ok(true)),
            (Issued("b".into()), Err(NotOwn)),
            (Registered("b".into()), Err(NotOwn)),
            (Anonymous, Err(Unauthenticated)),
        ] {
            for change in [put(plain("a")), RegistryChange::Delete("a".into())] {
                let outcome = before.changed(&requester, &change).map(|next| next.is_some());
                assert_eq!(outcome, expected, "{requester:?} {change:?}");
            }
        }
    }

    #[test]
    fn anonymous_changes_are_rejected_once_a_control_plane_has_registered_keys() {
        let open = registry([plain("a")]);
        let closed = open.changed(&Anonymous, &put(with_keys("a"))).unwrap().unwrap();
        assert_eq!((open.requires_credentials(), closed.requires_credentials()), (false, true));
        assert_eq!(closed.changed(&Anonymous, &put(with_keys("a"))), Ok(None));
        assert_eq!(closed.changed(&Anonymous, &put(with_keys("b"))), Err(Unauthenticated));
        assert_eq!(closed.changed(&Anonymous, &RegistryChange::Delete("b".into())), Err(Unauthenticated));
        assert_eq!(closed.changed(&Operator, &RegistryChange::Delete("b".into())), Err(Unknown));
    }

    #[test]
    fn a_deleted_control_plane_cannot_register_itself_again() {
        assert_eq!(registry([]).changed(&Registered("a".into()), &put(with_keys("a"))), Err(Unauthenticated));
    }

    #[test]
    fn a_full_registry_rejects_new_control_planes_but_accepts_updates() {
        let full = registry((0..MAX_CONTROL_PLANES).map(|n| plain(&format!("p{n}"))));
        assert_eq!(full.changed(&Operator, &put(plain("more"))), Err(Full));
        assert!(full.changed(&Operator, &put(with_keys("p0"))).unwrap().is_some());
    }

    #[test]
    fn notifications_prefer_the_registered_address_of_a_control_plane_to_other_addresses() {
        let (one, two) = (registry([plain("a")]), registry([plain("a"), plain("b")]));
        let (configured, callback, a) = (url("configured"), url("callback"), plain("a"));
        let (set, sent) = (Some(&configured), Some(&callback));
        assert_eq!(two.destination(Some("a"), set, sent), Some(NotificationTarget::Registered(&a)));
        assert_eq!(one.destination(None, set, sent), Some(NotificationTarget::Configured(&configured)));
        assert_eq!(one.destination(None, None, sent), Some(NotificationTarget::Callback(&callback)));
        assert_eq!(one.destination(None, None, None), Some(NotificationTarget::Registered(&a)));
        assert_eq!(two.destination(None, None, None), None);
        assert_eq!(one.destination(Some("b"), None, None), None);
    }
}
