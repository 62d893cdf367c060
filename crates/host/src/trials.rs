//! Lets the API try flows under the same rules as this node's own flows.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tenure_api::trial_runner::{TrialError, TrialLimits, TryFlow};
use tenure_config::Config;
use tenure_connector::source::Opener;
use tenure_document::flow::Spec;
use tenure_sources::opener::Sources;

/// Reads a flow's source through the opener, and returns the report of `tenure try`.
pub type RunTrial = fn(Arc<dyn Opener>, Spec, TrialLimits) -> BoxFuture<'static, Result<serde_json::Value, TrialError>>;

pub(crate) fn restricted(config: &Config, sources: &Sources, run: RunTrial) -> TryFlow {
    let opener: Arc<dyn Opener> = Arc::new(sources.for_trials());
    let access = config.flow_access.clone();
    Box::new(move |spec, limits| {
        let (opener, access, document) = (Arc::clone(&opener), access.clone(), spec.document().clone());
        Box::pin(async move {
            // The trial reads the secrets before it opens the source, in order to hide them.
            let check = move || access.check_source(&document).and_then(|()| access.check_sink(&document.sink));
            tokio::task::spawn_blocking(check)
                .await
                .map_err(|error| TrialError(error.to_string()))?
                .map_err(|reason| TrialError(reason.detail))?;
            run(opener, spec, limits).await
        })
    })
}
