//! The address of the other participant in a transfer, as given in a control plane's message.

use tenure_document::flow::spec::{HasSecrets, HttpSink, HttpSource, Secret, SourceSettings as _};

use super::{InvalidTransfer, renewal::RenewableToken};

/// The ID of the standard profile for pull transfers over HTTP.
pub const HTTP_PULL_PROFILE: &str = "https://w3id.org/dspace-sig/profile/http-pull";
/// The ID of the standard profile for push transfers over HTTP.
pub const HTTP_PUSH_PROFILE: &str = "https://w3id.org/dspace-sig/profile/http-push";
/// The name of the profile for push transfers into a consumer's bucket.
pub const S3_PUSH_PROFILE: &str = "AmazonS3-PUSH";
/// The IDs of the standard transfer profiles, which require https.
pub const STANDARD_PROFILES: [&str; 2] = [HTTP_PUSH_PROFILE, HTTP_PULL_PROFILE];

/// The address that a provider pushes data to, or that a consumer pulls data from.
///
/// The address is encrypted before the transfer is read from the store, and so before it is known which of the two
/// uses applies. It is therefore held in both forms.
#[derive(Clone, Debug)]
pub struct RemoteAddress {
    /// The sink that sends to this address.
    pub sink: HttpSink,
    /// The source that reads from this address. Its `url` is only the scheme, the host and the port.
    pub source: HttpSource,
    /// Present if the address has a refresh token that this data plane can use. An error matters only to the consumer of
    /// a pull transfer.
    pub renewable: Option<Result<RenewableToken, InvalidTransfer>>,
}

impl RemoteAddress {
    /// Checks that a transfer with the named profile may use this address.
    ///
    /// # Errors
    /// Fails if the address has another type than the profile requires, or lacks the https that it requires.
    pub fn in_profile(self, profile: &str) -> Result<RemoteAddress, InvalidTransfer> {
        if STANDARD_PROFILES.contains(&profile) && !self.source.url.starts_with("https://") {
            return Err(InvalidTransfer("dataAddress.endpoint must be https for this transfer profile".to_owned()));
        }
        if self.sink.s3.is_some() && profile != S3_PUSH_PROFILE {
            return Err(InvalidTransfer(format!(
                "an address of the type AmazonS3 requires the transfer profile {S3_PUSH_PROFILE}"
            )));
        }
        Ok(self)
    }
}

impl RenewableToken {
    /// Checks that a transfer with the named profile may use this token's refresh endpoint.
    pub(super) fn in_profile(self, profile: &str) -> Result<RenewableToken, InvalidTransfer> {
        if STANDARD_PROFILES.contains(&profile) && !self.is_encrypted {
            return Err(InvalidTransfer(
                "the property refreshEndpoint must be https for this transfer profile".to_owned(),
            ));
        }
        Ok(self)
    }
}

impl HasSecrets for RemoteAddress {
    fn change_secrets(&mut self, change: &mut dyn FnMut(&mut Secret)) {
        self.sink.change_secrets(change);
        self.renewable.iter_mut().flatten().for_each(|token| token.secrets.change_secrets(change));
        self.source.visit_secrets(&mut |_, secret| change(secret));
    }
}
