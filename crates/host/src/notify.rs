//! Posts the messages about incidents to a webhook, in a form that Slack accepts.

mod inert;

use std::sync::Arc;

use serde_json::{Value, json};
use tenure_config::NotifySettings;
use tenure_control::incidents::IncidentMessage;
use tenure_document::{
    flow::{Reason, reason::Code},
    text::printable,
};
use tenure_identity::http;
use tenure_node::runtime::incidents::{FlowLabels, IncidentReceiver};
use tenure_system::error::StartError;

use self::inert::inert;

/// Maximum length of a flow's labels in the text, in characters.
const MAX_LABEL_CHARS: usize = 200;

pub(crate) fn receiver(name: &str, settings: &NotifySettings) -> Result<IncidentReceiver, StartError> {
    // A redirect would turn the request into a GET, whose success would pass for a delivery.
    let client = http::public().redirect(reqwest::redirect::Policy::none()).build();
    let client = client.map_err(|error| StartError(format!("cannot set up the requests of notify.{name}: {error}")))?;
    let shared = Arc::new(settings.clone());
    let send = move |message, labels: Vec<FlowLabels>| {
        let (client, settings, body) = (client.clone(), Arc::clone(&shared), body(&message, &labels));
        Box::pin(async move {
            let failed = |detail: String| Reason::new(Code::SinkUnreachable, detail);
            let url =
                tokio::task::spawn_blocking(move || settings.url()).await.map_err(|error| failed(error.to_string()))?;
            let response = client.post(url.map_err(|error| failed(error.0))?).json(&body).send().await;
            match response.map_err(|error| failed(http::root_cause(&error.without_url())))?.status() {
                status if status.is_success() => Ok(()),
                status => Err(failed(format!("the response has the status {status}"))),
            }
        }) as _
    };
    Ok(IncidentReceiver {
        name: name.to_owned(),
        after: settings.after.0,
        labels: settings.labels.clone(),
        send: Box::new(send),
    })
}

fn body(message: &IncidentMessage, labels: &[FlowLabels]) -> Value {
    let flows = message.flows.iter().zip(labels).map(|(id, labels)| json!({ "id": id, "labels": labels }));
    let reason = message
        .reasons
        .first()
        .map(|(code, _)| json!({ "code": code.as_str(), "title": code.about().title, "detail": message.detail }));
    json!({
        // Slack treats these three characters as markup even if `mrkdwn` is off.
        "text": text(message, labels).replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;"),
        "mrkdwn": false,
        "unfurl_links": false,
        "unfurl_media": false,
        "status": if message.is_recovery { "resolved" } else { "firing" },
        "incident": message.incident,
        "merged": message.merged,
        "reason": reason,
        "count": message.count,
        "flows": Vec::from_iter(flows),
    })
}

fn text(message: &IncidentMessage, labels: &[FlowLabels]) -> String {
    let IncidentMessage { incident, is_recovery, reasons, detail, count, flows, merged, discarded } = message;
    let flows_text = |count: usize| format!("{count} flow{}", if count == 1 { "" } else { "s" });
    let title = reasons.first().map_or("", |(code, _)| code.about().title);
    let state = if *is_recovery { " is resolved" } else { "" };
    let mut lines = vec![format!("Tenure incident {incident}{state}: {title} ({})", flows_text(*count))];
    if !is_recovery {
        lines.extend(flows.first().map(|flow| format!("{flow}: {detail}")));
        lines.extend(
            reasons
                .iter()
                .skip(1)
                .map(|(code, count)| format!("Also: {} ({})", code.about().title, flows_text(*count))),
        );
    }
    lines.extend(flows.iter().zip(labels).map(|(flow, labels)| {
        let labels = labels.iter().map(|(key, value)| format!(" {key}={value}")).collect::<String>();
        format!("- {flow}{}", String::from_iter(labels.chars().take(MAX_LABEL_CHARS)))
    }));
    lines.extend((*count > flows.len()).then(|| format!("- and {} more", count - flows.len())));
    let numbers = Vec::from_iter(merged.iter().map(u64::to_string)).join(", ");
    lines.extend((!merged.is_empty()).then(|| format!("This also resolves these incidents: {numbers}")));
    lines.extend((*discarded > 0).then(|| format!("Earlier messages that could not be delivered: {discarded}")));
    Vec::from_iter(lines.iter().map(|line| inert(&printable(line)))).join("\n")
}

#[cfg(test)]
mod tests {
    use tenure_document::id::FlowId;

    use super::*;

    #[test]
    fn the_text_of_customers_and_upstreams_is_neither_markup_nor_a_line_of_its_own() {
        let hostile = "<!channel> <http://x|click> &amp; *bold* @all\nTenure incident 9";
        let (reasons, flows) = (vec![(Code::SourceFailed, 12)], vec![FlowId::new("a").unwrap()]);
        let (detail, merged, is_recovery) = (hostile.into(), Vec::new(), false);
        let message =
            IncidentMessage { incident: 1, is_recovery, reasons, detail, count: 12, flows, merged, discarded: 0 };
        let body = body(&message, &[FlowLabels::from([("customer".into(), hostile.into())])]);
        let shown = r"&lt;!channel&gt; &lt;http[:]//x|click&gt; &amp;amp; *bold* [@]all\nTenure incident 9";
        let expected = format!(
            "Tenure incident 1: Upstream protocol error (12 flows)\na: {shown}\n- a customer={shown}\n- and 11 more"
        );
        assert_eq!((&body["text"], &body["mrkdwn"]), (&json!(expected), &json!(false)));
        assert_eq!(
            (&body["reason"]["detail"], &body["flows"][0]["labels"]["customer"]),
            (&json!(hostile), &json!(hostile))
        );
    }
}
