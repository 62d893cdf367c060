//! The `hello` steps that save values or send requests.

use std::{collections::BTreeMap, sync::Arc};

use tenure_codec::decoder::ConditionMatcher;
use tenure_connector::source::SourceSecrets;
use tenure_document::flow::{
    Reason, Spec,
    spec::{LoginRequest, Step},
};
use tenure_net::{
    http::HttpClient,
    transcript::{Transmission, report},
    upstreams::Upstreams,
};

use super::HelloDeadline;
use crate::{
    login::LoginCall,
    placeholders::{PlaceholderValues, add_signatures},
    request,
    saved::{SavedValue, describe_missing, text_at},
};

/// What those steps need besides the connection.
pub(crate) struct Saver {
    pub(crate) spec: Arc<Spec>,
    /// The flow's secrets, including the values that were saved so far.
    pub(crate) secrets: SourceSecrets,
    pub(crate) http: HttpClient,
    pub(crate) upstreams: Arc<Upstreams>,
}

impl Saver {
    /// Reports the values that any step may save from a message, because the transcript must know them before it shows
    /// the message. One read can contain the messages of several steps.
    pub(super) fn announce(&self, message: &[u8]) {
        for step in self.spec.source.hello_steps() {
            let Step::Expect(condition) = step else { continue };
            let found = (!condition.save.is_empty()).then(|| ConditionMatcher::new(condition).find(message));
            let Some(found) = found.flatten() else { continue };
            for (name, pointer) in &condition.save {
                text_at(found.text, pointer).iter().for_each(|value| report(Transmission::Credential { name, value }));
            }
        }
    }

    pub(super) async fn request(
        &mut self,
        request: &LoginRequest,
        values: &mut PlaceholderValues,
        deadline: HelloDeadline,
    ) -> Result<(), Reason> {
        let document = self.spec.document();
        let send = async {
            let call = match request::address_of(document, &request.url, |name| values.value(name)) {
                Some(address) => Some(self.upstreams.call_for(&address, document).await),
                None => None,
            };
            LoginCall { document, request, values, secrets: &self.secrets }
                .send(&self.http, call, deadline.timeout)
                .await
        };
        let saved = deadline.limit("a `request` step of the hello did not finish", send).await?;
        self.add(saved, values)
    }

    /// Makes values available to the later steps, and updates the signatures that contain them.
    pub(super) fn add(&mut self, saved: Vec<SavedValue>, values: &mut PlaceholderValues) -> Result<(), Reason> {
        values.saved.extend(saved);
        add_signatures(values, &self.spec, &self.secrets)?;
        self.secrets = values.with_credentials(&self.secrets, &self.spec);
        Ok(())
    }
}

/// Returns the values that an `expect` step saves from its message.
pub(super) fn from_message(message: &str, pointers: &BTreeMap<String, String>) -> Result<Vec<SavedValue>, Reason> {
    let save = |(name, at): (&String, &String)| {
        SavedValue::new(name, text_at(message, at), None, || {
            format!("the message {}", describe_missing(message, at, pointers.values().map(String::as_str)))
        })
    };
    pointers.iter().map(save).collect()
}
