//! The document's `backfill` section, and the document that it yields for one request of the history.

use std::time::Duration;

use indexmap::IndexMap;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    Codec, Column, Document, HttpSource, LoginParam, Param, Secret, Source, SourceSettings, Span, Spec, Text,
    TimeOrigin, is_default, placeholders,
};
use crate::flow::OnLeaseLoss;

/// Default for `backfill.margin`.
const DEFAULT_MARGIN: Duration = Duration::from_secs(10);

/// The placeholders of a backfill's request, each with the parameter that replaces it.
pub(super) const GAP_POSITION: (&str, &str) = ("{gap.position}", "gap_position");
pub(super) const GAP_END: (&str, &str) = ("{gap.end}", "gap_end");

/// An HTTP endpoint with the feed's history, from which the flow fills its gaps. The sink needs a unique key and
/// `on_conflict: skip`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Backfill")]
pub struct BackfillSettings {
    /// The request for one page. `{gap.position}` starts at one end of the gap, and then follows the furthest record of
    /// each page. `{gap.end}` is the other end. The settings for polling and paging do not apply.
    pub http: HttpSource,
    /// The codec for the pages. Its `position` points to the value that `by` names: the position that a record has in
    /// the feed, or the record's time.
    pub codec: Codec,
    /// The columns that the history fills differently from the feed. A plain pointer keeps the column's other settings.
    /// Default: all columns are read as in the feed.
    #[serde(default, skip_serializing_if = "IndexMap::is_empty")]
    pub columns: IndexMap<String, Column>,
    /// Whether the history is requested by position or by time. Default: `position`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub by: BackfillScale,
    /// Whether a page has the records after `{gap.position}`, or those before it. Default: `forward`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub direction: BackfillDirection,
    /// How long to wait after a gap before the first request. A range of times is also widened by this much on both
    /// sides, because clocks differ. At most `1h`. Default: `10s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub margin: Option<Span>,
}

/// The values of `{gap.position}` and `{gap.end}`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum BackfillScale {
    /// The positions of the flow's records.
    #[default]
    Position,
    /// Seconds since 1970.
    Seconds,
    /// Milliseconds since 1970.
    Millis,
}

/// The direction in which a history is paged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum BackfillDirection {
    /// A page has the oldest records from `{gap.position}` on.
    #[default]
    Forward,
    /// A page has the newest records up to `{gap.position}`.
    Backward,
}

/// The value of `{gap.position}` or `{gap.end}`.
#[derive(Clone, Copy, Debug)]
pub struct GapValue<'v> {
    /// The text that replaces the placeholder.
    pub text: &'v str,
    /// The value in milliseconds since 1970, if it is a time.
    pub unix_millis: Option<i64>,
}

impl BackfillScale {
    /// Returns the number of milliseconds in one unit, if the values are times.
    pub fn unit_millis(self) -> Option<i64> {
        match self {
            BackfillScale::Position => None,
            BackfillScale::Seconds => Some(1_000),
            BackfillScale::Millis => Some(1),
        }
    }
}

impl BackfillSettings {
    /// Returns `margin`, with the default applied.
    pub fn margin(&self) -> Duration {
        self.margin.map_or(DEFAULT_MARGIN, |margin| margin.0)
    }

    /// True if the history is requested by time.
    pub fn is_timed(&self) -> bool {
        self.by.unit_millis().is_some()
    }

    fn templates(&self) -> impl Iterator<Item = &str> {
        let headers =
            self.http.headers.values().filter_map(|it| if let Text::Plain(text) = it { Some(text) } else { None });
        headers.chain([&self.http.url]).chain(&self.http.body).map(String::as_str)
    }

    pub(super) fn uses_placeholder(&self, name: &str) -> bool {
        self.templates().flat_map(placeholders).any(|used| used == name)
    }

    pub(super) fn change_secrets(&mut self, change: &mut dyn FnMut(&mut Secret)) {
        self.http.visit_secrets(&mut |_, secret| change(secret));
        self.codec.redaction_key_mut().into_iter().for_each(change);
    }
}

impl Document {
    /// True if the request of the flow's `backfill` contains `{gap.end}`.
    pub fn sends_gap_end(&self) -> bool {
        self.sends_gap_value(GAP_END.0, TimeOrigin::GapEnd)
    }

    pub(super) fn sends_gap_value(&self, placeholder: &str, origin: TimeOrigin) -> bool {
        let is_time = |name| self.params.get(name).and_then(Param::time).is_some_and(|time| time.from == origin);
        let mut templates = self.backfill.iter().flat_map(|settings| settings.templates());
        templates.any(|template| template.contains(placeholder) || placeholders(template).any(is_time))
    }

    /// Returns the document of a finite flow that reads one page of this flow's history into the same table.
    pub(super) fn history(&self, position: GapValue<'_>, end: GapValue<'_>) -> Option<Document> {
        let settings = self.backfill.as_deref()?;
        let mut http = HttpSource { is_history: true, ignore_next_link: true, ..settings.http.clone() };
        let mut params = self.params.clone();
        let headers =
            http.headers.values_mut().filter_map(|it| if let Text::Plain(text) = it { Some(text) } else { None });
        let signed = params.values_mut().filter_map(|param| match param {
            Param::Login(LoginParam::Hmac(hmac)) => Some(&mut hmac.message),
            _ => None,
        });
        for template in headers.chain([&mut http.url]).chain(&mut http.body).chain(signed) {
            for (placeholder, name) in [GAP_POSITION, GAP_END] {
                *template = template.replace(placeholder, &format!("{{{name}}}"));
            }
        }
        let literal = |text: String| Param::Text(Text::Literal { text });
        for (name, origin, value) in
            [(GAP_POSITION.1, TimeOrigin::GapPosition, position), (GAP_END.1, TimeOrigin::GapEnd, end)]
        {
            for param in params.values_mut() {
                if let Some(time) = param.time().filter(|time| time.from == origin) {
                    *param = literal(value.unix_millis.and_then(|at| time.formatted(at)).unwrap_or_default());
                }
            }
            params.insert(name.to_owned(), literal(value.text.to_owned()));
        }
        let mut source = Source::from(http).with_finite(true);
        if self.source.saved_names().any(|name| settings.uses_placeholder(name)) {
            source.login.clone_from(&self.source.login);
        }
        let mut history = Document {
            id: self.id.clone(),
            labels: Default::default(),
            params,
            source,
            codec: settings.codec.clone(),
            sink: self.sink.clone(),
            placement: Default::default(),
            supervision: Default::default(),
            continuity: None,
            backfill: None,
            row_hosts: self.row_hosts.clone(),
        };
        history.replace_columns(&settings.columns);
        // The second round removes what only a removed signature has used.
        (0..2).for_each(|_| history.remove_unused_params());
        Some(history)
    }

    fn replace_columns(&mut self, replacements: &IndexMap<String, Column>) {
        let columns = self.sink.settings_mut().columns_mut().filter(|_| !replacements.is_empty());
        for (name, column) in columns.into_iter().flat_map(|columns| columns.iter_mut()) {
            match (replacements.get(name), column.pointer_mut()) {
                (Some(Column::At(pointer)), Some(at)) => at.clone_from(pointer),
                (Some(replacement), _) => column.clone_from(replacement),
                (None, _) => (),
            }
        }
    }

    fn remove_unused_params(&mut self) {
        let is_needed = |name: &str, param: &Param| param.plain().is_some() || self.uses_placeholder(name);
        let unused =
            Vec::from_iter(self.params.iter().filter(|(name, it)| !is_needed(name, it)).map(|it| it.0.clone()));
        self.params.retain(|name, _| !unused.contains(name));
    }
}

impl Spec {
    /// Returns the finite flow that reads one page of this flow's history, if this flow has `backfill`.
    pub fn history_request(&self, position: GapValue<'_>, end: GapValue<'_>) -> Option<Spec> {
        Some(Spec { document: self.history(position, end)?.into(), on_lease_loss: OnLeaseLoss::RideThrough })
    }

    /// Like [`Spec::history_request`], for a caller that only decodes records.
    pub fn history_format(&self) -> Option<Spec> {
        self.history_request(GapValue::SAMPLE, GapValue::SAMPLE)
    }
}

impl GapValue<'_> {
    pub(super) const SAMPLE: GapValue<'static> = GapValue { text: "0", unix_millis: Some(0) };
}
