//! The settings `[notify.NAME]`, which name the receivers of messages about incidents.

use std::{collections::BTreeMap, time::Duration};

use reqwest::Url;
use serde::Deserialize;
use tenure_document::flow::spec::{Secret, Span, Text};
use tenure_identity::access::is_name;
use tenure_system::{error::InvalidSetting, secret};

const DEFAULT_AFTER: Span = Span(Duration::from_secs(60));
const AFTER_RANGE: std::ops::RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(24 * 3600);

/// A webhook that receives a message when an incident begins, and another one when it ends.
#[derive(Deserialize, Clone, PartialEq, Debug)]
#[serde(deny_unknown_fields)]
pub struct NotifySettings {
    /// The webhook's URL, or a secret that holds it.
    url: Text,
    /// How long a problem must last before it is reported.
    #[serde(default = "default_after")]
    pub after: Span,
    /// The labels that a flow must all have. By default, all flows are reported.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
}

fn default_after() -> Span {
    DEFAULT_AFTER
}

impl NotifySettings {
    /// Reads the URL, which may be in a file.
    ///
    /// # Errors
    /// The message never contains the URL, because a webhook's URL is its password.
    pub fn url(&self) -> Result<Url, InvalidSetting> {
        let secret = match &self.url {
            Text::Plain(text) | Text::Literal { text } => &Secret::Value(text.clone()),
            Text::Secret(secret) => secret,
        };
        let url = Url::parse(&secret::resolve(secret).map_err(|reason| InvalidSetting(reason.detail))?).ok();
        url.filter(|url| matches!(url.scheme(), "http" | "https"))
            .ok_or_else(|| InvalidSetting("it is not an http or https URL".to_owned()))
    }
}

pub(crate) fn check(receivers: &BTreeMap<String, NotifySettings>, problems: &mut Vec<String>) {
    for (name, settings) in receivers {
        if !is_name(name) {
            problems.push(format!("notify: {name:?} is not a valid name; use up to 63 letters, digits, - and _"));
        }
        problems.extend(settings.url().err().map(|why| format!("notify.{name}.url: {why}")));
        if !AFTER_RANGE.contains(&settings.after.0) {
            problems.push(format!("notify.{name}.after: must be between 1s and 24h"));
        }
    }
}
