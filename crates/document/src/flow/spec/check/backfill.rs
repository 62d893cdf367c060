//! Decides which flows may have `backfill`, and validates that section.

use std::time::Duration;

use crate::flow::{
    guarantees::sends_position,
    spec::{
        BackfillSettings, Document, GapValue, Position, SpecProblem, TimeOrigin,
        backfill::{GAP_END, GAP_POSITION},
        problems::ProblemList,
    },
};

/// Maximum for `backfill.margin`.
const MAX_MARGIN: Duration = Duration::from_secs(3_600);

impl Document {
    /// Returns the reason why the flow cannot have `backfill` with any settings, as a clause that can follow "because".
    pub fn backfill_obstacle(&self) -> Option<&'static str> {
        let source = self.source.capabilities();
        let causes = [
            (!self.sink.has_tables() || self.sink.settings().writes_files(), "the sink has no unique key"),
            (self.sink.has_routes(), "the sink has several tables"),
            (self.source.finite, "a finite feed is read again if it is interrupted"),
            (
                source.has_pages || source.poll_interval.is_some() && sends_position(self),
                "the source reads a history itself",
            ),
            (source.keeps_position && !source.acknowledges && !source.drops_unread, "the broker keeps the history"),
        ];
        causes.into_iter().find_map(|(applies, cause)| applies.then_some(cause))
    }

    pub(super) fn check_backfill(&self, problems: &mut ProblemList) {
        let Some(settings) = self.backfill.as_deref() else { return };
        if let Some(cause) = self.backfill_obstacle() {
            return problems.add("backfill", format!("cannot be used, because {cause}; remove `backfill`"));
        }
        // The history's document has the flow's sink and parameters, and would report their problems again.
        let may_check_history = problems.0.is_empty();
        self.check_scale(settings, problems);
        self.check_request(settings, problems);
        if !self.sink.skips_conflicts() {
            let fix =
                "requires a unique `key` and `on_conflict: skip` in the sink, because pages overlap stored records";
            problems.add("backfill", fix);
        }
        if settings.margin() > MAX_MARGIN {
            problems.add("backfill.margin", "is too long; it must be at most 1h");
        }
        if self.codec.redaction().is_some() && settings.codec.redaction().is_none() {
            problems.add("backfill.codec", "needs `redact` too, or it would store what the feed's codec removes");
        }
        let is_known = |name: &&String| self.sink.table().is_some_and(|table| table.columns.contains_key(*name));
        for name in settings.columns.keys().filter(|name| !is_known(name)) {
            problems.add(format!("backfill.columns.{name}"), "is not one of the sink's columns");
        }
        let history =
            self.history(GapValue::SAMPLE, GapValue::SAMPLE).filter(|_| may_check_history && problems.0.is_empty());
        for problem in history.and_then(|history| history.check().err()).into_iter().flatten() {
            let (path, message) = relocated(problem, settings);
            problems.add(path, message);
        }
    }

    fn check_scale(&self, settings: &BackfillSettings, problems: &mut ProblemList) {
        let is_plain = |it: &Position| !it.is_cursor() && it.session().is_none();
        if !settings.is_timed() && !self.codec.position().is_some_and(is_plain) {
            let fix = "needs a `position` without `session` in the feed's codec; to fill gaps by time, set `by: seconds` \
                or `by: millis`";
            problems.add("backfill", fix);
        } else if settings.is_timed() && sends_position(self) {
            problems.add("backfill.by", "must be `position`, because a feed that resumes can lag behind the clock");
        }
        if !settings.codec.position().is_some_and(|it| is_plain(it) && !it.increases()) {
            let value = if settings.is_timed() { "time" } else { "position" };
            let fix = format!("needs a `position` that points to each record's {value}, without `order` or `session`");
            problems.add("backfill.codec", fix);
        }
    }

    fn check_request(&self, settings: &BackfillSettings, problems: &mut ProblemList) {
        let http = &settings.http;
        let paging = [
            ("events", http.events),
            ("every", http.every.is_some()),
            ("has_more", http.has_more.is_some()),
            ("next", http.next.is_some()),
        ];
        for (field, _) in paging.into_iter().filter(|(_, is_set)| *is_set) {
            problems.add(
                format!("backfill.http.{field}"),
                "does not apply, because {gap.position} selects each page; remove it",
            );
        }
        if settings.uses_placeholder("position") || !self.sends_gap_value(GAP_POSITION.0, TimeOrigin::GapPosition) {
            let fix = "must select its page with {gap.position}, and not with {position}; put that into the url, a \
                header or the body";
            problems.add("backfill.http", fix);
        }
        for (placeholder, name) in [GAP_POSITION, GAP_END].into_iter().filter(|it| self.params.contains_key(it.1)) {
            problems.add(format!("params.{name}"), format!("is reserved for {placeholder}; use another name"));
        }
    }
}

/// Translates a problem of the history's document into one of the flow's document.
fn relocated(SpecProblem { path, message }: SpecProblem, settings: &BackfillSettings) -> (String, String) {
    match path.splitn(4, '.').collect::<Vec<_>>().as_slice() {
        ["source", "http", ..] => (path.replacen("source", "backfill", 1), message),
        ["codec", ..] => (format!("backfill.{path}"), message),
        ["sink", _, "columns" | "fields", rest]
            if settings.columns.keys().any(|it| rest.split('.').next() == Some(it)) =>
        {
            (format!("backfill.columns.{rest}"), message)
        }
        ["sink", _, "columns" | "fields", name] => (
            "backfill".to_owned(),
            format!("cannot read the column {name} as the feed does: {message}; set it in `backfill.columns`"),
        ),
        _ => ("backfill".to_owned(), format!("{path}: {message}")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::flow::spec::{HasSecrets, Secret};

    fn flow(edit: impl FnOnce(&mut Value)) -> Document {
        let mut flow = json!({
            "id": "a", "source": { "websocket": { "url": "ws://h/" } }, "codec": { "ndjson": { "position": "/t" } },
            "sink": { "sqlite": { "path": "f", "table": "t", "key": ["id"], "on_conflict": "skip", "columns": {
                "id": { "at": "/t", "type": "bigint" }, "time": { "at": "/T", "epoch": "ms" }, "price": "/p",
            } } },
            "backfill": {
                "http": { "url": "http://h/trades?from={gap.position}" },
                "codec": { "ndjson": { "each": "", "position": "/id" } },
                "columns": { "id": "/id", "time": "/time" },
            },
        });
        edit(&mut flow);
        serde_json::from_value(flow).unwrap()
    }

    #[test]
    fn each_mistake_in_a_backfill_is_reported_once_at_its_own_field() {
        for (field, value, expected) in [
            ("/labels", json!({}), None),
            ("/backfill/http/url", json!("http://h/?from={position}"), Some("backfill.http")),
            ("/backfill/http/url", json!("http://h/{symbol}?from={gap.position}"), Some("backfill.http.url")),
            ("/backfill/http/every", json!("5s"), Some("backfill.http.every")),
            ("/backfill/codec/ndjson/position", Value::Null, Some("backfill.codec")),
            ("/backfill/codec/ndjson/each", json!("data"), Some("backfill.codec.ndjson.each")),
            ("/backfill/columns/id", json!("id"), Some("backfill.columns.id")),
            ("/backfill/columns/size", json!("/q"), Some("backfill.columns.size")),
            ("/backfill/margin", json!("2h"), Some("backfill.margin")),
            ("/codec/ndjson/position", Value::Null, Some("backfill")),
            ("/codec/ndjson/redact", json!({ "remove": ["/name"] }), Some("backfill.codec")),
            ("/sink/sqlite/on_conflict", Value::Null, Some("backfill")),
            ("/sink/sqlite/table", json!("a b"), Some("sink.sqlite.table")),
            ("/sink", json!({ "stdout": {} }), Some("backfill")),
        ] {
            let (parent, key) = field.rsplit_once('/').unwrap();
            let problems =
                flow(|flow| flow.pointer_mut(parent).unwrap()[key] = value).check().err().unwrap_or_default();
            assert_eq!(
                Vec::from_iter(problems.iter().map(|it| it.path.as_str())),
                Vec::from_iter(expected),
                "{problems:?}"
            );
        }
    }

    #[test]
    fn a_request_of_the_history_has_its_own_pointers_and_only_the_secrets_that_it_sends() {
        let flow = flow(|flow| {
            flow["params"] = json!({
                "feed": { "env": "FEED" },
                "signature": { "hmac": { "key": { "value": "k" }, "message": "{gap.end}", "encoding": "hex" } },
                "day": { "time": { "from": "gap.position", "format": "%F" } },
            });
            flow["source"]["websocket"]["url"] = json!("ws://h/{feed}");
            flow["backfill"]["http"] =
                json!({ "url": "http://h/{day}?s={signature}", "headers": { "x": { "value": "v" } } });
        });
        assert!(!json!(flow.hidden()).to_string().contains(r#""value""#));
        let value = |text, at| GapValue { text, unix_millis: Some(at) };
        let history = flow.check().unwrap().history_request(value("86400", 86_400_000), value("9", 0)).unwrap();
        let secrets = Vec::from_iter(history.source_secrets().into_iter().map(|it| it.1));
        assert_eq!(secrets, [Secret::Value("k".into()), Secret::Value("v".into())]);
        let history = json!(history.document());
        assert_eq!(history["params"]["day"], json!({ "text": "1970-01-02" }));
        assert_eq!(history["params"]["signature"]["hmac"]["message"], "{gap_end}");
        assert_eq!(history["sink"]["sqlite"]["columns"]["time"], json!({ "at": "/time", "epoch": "ms" }));
    }
}
