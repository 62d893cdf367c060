//! Writes the flow document as YAML with comments. All text from the user or the upstream goes through [`scalar`] or
//! [`quoted`], so that it cannot change the document's structure.

use tenure_document::{flow::spec::NextPage, id::FlowId};

use super::{
    columns::{RAW_COLUMN, column_type, epoch_unit, sql_name, unique_names},
    key::likely_key,
    origin::{Origin, Protocol, variable},
    paging::{PAGE, Paging, with_parameter, without_parameter},
    sample::Sample,
    shape::{Field, LikelyPosition, Notation, Shape},
};
use crate::commands::{credentials::is_sensitive, masking::shortened, show};

/// Maximum number of fields that become columns.
const MAX_COLUMNS: usize = 100;
/// Maximum number of characters of a sampled value that a comment shows.
const MAX_EXAMPLE_CHARS: usize = 40;
/// Words that a YAML parser may read as something other than a string.
const KEYWORDS: [&str; 12] = ["null", "true", "false", "yes", "no", "on", "off", "y", "n", "inf", "infinity", "nan"];

/// What is known about a polled API.
#[derive(Default)]
pub(super) struct Polling {
    /// The pointers of the fields that identify a record.
    pub(super) key: Vec<String>,
    pub(super) paging: Option<Paging>,
}

impl Polling {
    pub(super) fn of(sample: &Sample, shape: &Shape<'_>, paging: Option<Paging>) -> Polling {
        let is_list = shape.each.is_some() || shape.records > 1;
        let fields = &shape.fields[..shape.fields.len().min(MAX_COLUMNS)];
        Polling { key: if sample.is_polled { likely_key(fields, shape.records, is_list) } else { Vec::new() }, paging }
    }

    fn reads_pages(&self) -> bool {
        matches!(self.paging, Some(Paging::Next(..) | Paging::Numbered { .. } | Paging::Cursor { .. }))
    }

    /// True if a position from the records would have no use.
    pub(super) fn replaces_position(&self, origin: &Origin) -> bool {
        self.reads_pages() || !self.key.is_empty() && !origin.has_position_placeholder()
    }

    /// Returns the notes about what the document does not store, or stores repeatedly.
    pub(super) fn notes(&self, origin: &Origin, sample: &Sample, shape: &Shape<'_>) -> Vec<String> {
        let mut notes = Vec::new();
        if let Some(Paging::Unknown(sign)) = &self.paging {
            let sign = show::printable(&sample.masks.text(sign));
            let settings = if sample.is_xml { "`has_more`" } else { "`next` or `has_more`" };
            notes
                .push(format!("{sign} indicates further pages, but the document reads only the first; set {settings}"));
        }
        if sample.is_polled && self.key.is_empty() && shape.position.is_none() && !origin.has_position_placeholder() {
            notes.push("no field identifies a record, so each poll stores all records again; set the sink's `key` if you know one".to_owned());
        }
        if !shape.unstored.is_empty() {
            let pointers = Vec::from_iter(shape.unstored.iter().map(|at| scalar(at))).join(", ");
            notes.push(format!("these fields are outside of the records, and are not stored: {pointers}; to store one, add a column whose pointer starts with ^"));
        }
        notes
    }
}

pub(super) fn yaml(id: &FlowId, origin: &Origin, sample: &Sample, shape: &Shape<'_>, polling: &Polling) -> String {
    let mut lines = vec![
        format!(
            "# Generated from a sample of {}. Review the types and the position,",
            show::count(shape.records, "record")
        ),
        "# then run `tenure try FILE` and `tenure apply -f FILE`.".to_owned(),
        format!("id: {}", scalar(id.as_str())),
    ];
    if !origin.secrets.is_empty() {
        lines.push("# Set these variables for `tenure try` and on every node, without percent-encoding.".to_owned());
        lines.push("params:".to_owned());
        lines.extend(origin.secrets.keys().map(|name| format!("  {}: {{ env: {} }}", scalar(name), variable(name))));
    }
    lines.extend(source(origin, sample, shape, polling));
    lines.extend(codec(origin, sample, shape, polling));
    lines.extend(sink(id, sample, shape, &polling.key));
    if is_live_stream(origin, sample, shape) {
        let advice = [
            "# If the feed cannot resume, a second connection keeps it complete during deployments. That needs",
            "# an increasing position that all connections share, or a unique key and `on_conflict: skip`:",
            "# continuity: { mode: overlap }",
        ];
        lines.extend(advice.map(str::to_owned));
    }
    lines.push("# To be warned when the feed falls silent:".to_owned());
    lines.push("# supervision: { freshness: 5m }\n".to_owned());
    lines.join("\n")
}

fn source(origin: &Origin, sample: &Sample, shape: &Shape<'_>, polling: &Polling) -> Vec<String> {
    let mut lines = Vec::new();
    let sends_position = origin.has_position_placeholder();
    if shape.position.as_ref().is_some_and(|position| !sends_position && !is_event_id(position, sample, shape)) {
        lines.push(
            "# To resume without losing records, send the position in the form that the upstream expects,".into(),
        );
        lines.push(match origin.protocol {
            Protocol::Http => "# for example with ?after={position|0} in the URL.".to_owned(),
            Protocol::Tcp { .. } | Protocol::WebSocket => {
                "# for example with hello: [{ send: \"FROM {position|0}\" }].".to_owned()
            }
        });
    }
    let key = if let Protocol::Tcp { .. } = origin.protocol { "address" } else { "url" };
    let address = match &polling.paging {
        Some(Paging::Cursor { parameter, .. }) => {
            let (address, separator) = without_parameter(&origin.address, parameter);
            format!("{address}{{position?{separator}{parameter}=$}}")
        }
        Some(Paging::Numbered { first }) => with_parameter(&origin.address, PAGE, &first.to_string()),
        _ => origin.address.clone(),
    };
    lines.push(format!("{key}: {}", quoted(&address)));
    if origin.protocol == (Protocol::Tcp { tls: true }) {
        lines.push("tls: true".to_owned());
    }
    lines.extend(origin.tls_ca.iter().map(|path| format!("tls_ca: {}", scalar(path))));
    if !origin.headers.is_empty() {
        lines.push("headers:".to_owned());
        lines.extend(origin.headers.iter().map(|(name, value)| format!("  {}: {}", scalar(name), quoted(value))));
    }
    if !origin.hello.is_empty() {
        lines.push("hello:".to_owned());
        lines.extend(origin.hello.iter().map(|text| format!("  - send: {}", quoted(text))));
    }
    lines.extend(sample.compression.map(|format| format!("compression: {format}")));
    if sample.is_event_stream {
        lines.push("events: true".to_owned());
    }
    if sample.is_polled {
        lines.push(
            "# The response ends, so the URL is polled. To read it only once, remove `every`, and add".to_owned(),
        );
        lines.push("# `finite: true` to the source.".to_owned());
        lines.push(format!("every: {}", if polling.reads_pages() { "5m" } else { "30s" }));
    }
    lines.extend(polling.paging.iter().flat_map(paging));
    section("source", origin.kind(), lines)
}

fn paging(paging: &Paging) -> Vec<String> {
    let setting = match paging {
        Paging::Next(NextPage::Link(link), _) => format!("next: {}", scalar(link)),
        Paging::Next(NextPage::Listed(link), _) => {
            let conditions = serde_json::json!(link.conditions);
            format!("next: {{ in: {}, where: {conditions}, at: {} }}", scalar(&link.array), scalar(&link.at))
        }
        Paging::Next(NextPage::Counted(counter), _) => {
            format!("next: {{ parameter: {}, counts: records }}", scalar(&counter.parameter))
        }
        Paging::Numbered { .. } => format!("next: {{ parameter: {PAGE}, counts: pages }}"),
        Paging::Cursor { has_more, is_flag, .. } => {
            format!("has_more: {{ at: {}{} }}", scalar(has_more), if *is_flag { ", is: true" } else { "" })
        }
        Paging::Unknown(_) => {
            return vec!["# The response has further pages. To read them, set `next` or `has_more`.".to_owned()];
        }
    };
    let mut lines = vec![setting];
    if let Paging::Next(_, Some(delta)) = paging {
        lines.push(format!("next_poll: {}", scalar(delta)));
    } else {
        lines.push(
            "# Each poll reads all pages. If new records are only ever added to the last page, remove this.".to_owned(),
        );
    }
    lines.push("rescan: true".to_owned());
    lines
}

/// True if the document keeps a connection open, and does not resume from a position.
fn is_live_stream(origin: &Origin, sample: &Sample, shape: &Shape<'_>) -> bool {
    let resumes_by_event_id = shape.position.as_ref().is_some_and(|position| is_event_id(position, sample, shape));
    !sample.is_polled && !origin.has_position_placeholder() && !resumes_by_event_id
}

fn is_event_id(position: &LikelyPosition, sample: &Sample, shape: &Shape<'_>) -> bool {
    sample.is_event_stream && shape.each.is_none() && position.pointer == "/id"
}

/// Whether the document gets `order: increasing`. A sample comes from one connection, and many feeds number each
/// connection's messages from the start. Only `{position}` from the user shows that the values outlast a connection.
fn declares_order(position: &LikelyPosition, origin: &Origin) -> bool {
    position.is_increasing && origin.has_position_placeholder()
}

/// Returns advice about `order` if the document has a position without it. The advice is printed apart from the
/// document, because JSON has no comments.
pub(super) fn order_advice(origin: &Origin, sample: &Sample, shape: &Shape<'_>) -> Option<String> {
    let position = shape.position.as_ref().filter(|position| !declares_order(position, origin))?;
    let repeats = match sample.is_polled && !origin.has_position_placeholder() {
        true => "each poll stores all records of the response again",
        false => "records that the upstream sends again are stored twice",
    };
    Some(format!(
        "the position has no order, so {repeats}. If {} always increases, also from one connection or response to the \
         next, add `order: increasing` to the codec's `position`. If it can start again, that setting drops new \
         records",
        scalar(&position.pointer)
    ))
}

fn codec(origin: &Origin, sample: &Sample, shape: &Shape<'_>, polling: &Polling) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(charset) = sample.charset {
        lines.push("# The feed is not in UTF-8. Check the special characters, because this is a guess.".to_owned());
        lines.push(format!("charset: {}", charset.name()));
    }
    lines.extend(sample.converter.as_ref().map(|_| "decode: xml".to_owned()));
    let kind = match shape.notation {
        Notation::Json => "ndjson",
        Notation::Csv(csv) => {
            lines.push(format!("delimiter: {}", quoted(&csv.delimiter.to_string())));
            let fields = (!csv.fields.is_empty()).then(|| format!("fields: [{}]", csv.fields.join(", ")));
            lines.push(fields.unwrap_or_else(|| "header: true".to_owned()));
            "csv"
        }
        Notation::Lines => {
            let note = "# The feed is neither JSON nor CSV, so each line is one record, without fields or a position.";
            let codec =
                if lines.is_empty() { vec!["codec: { lines: {} }".into()] } else { section("codec", "lines", lines) };
            return [note.to_owned()].into_iter().chain(codec).collect();
        }
    };
    if !shape.conditions.is_empty() {
        lines.push("# This selects the commonest shape of message. The others are counted as filtered.".to_owned());
        lines.push("where:".to_owned());
        for condition in &shape.conditions {
            let value = condition.text.as_deref().map_or_else(|| "null".to_owned(), scalar);
            lines.push(format!("  {}: {value}", scalar(&condition.pointer)));
        }
    }
    if let Some(each) = &shape.each {
        lines.push("# Each element of this array is a record.".to_owned());
        lines.push(format!("each: {}", scalar(each)));
    }
    if let Some(Paging::Cursor { position, .. }) = &polling.paging {
        lines.push(format!("position: {}", scalar(position)));
    }
    if polling.replaces_position(origin) {
        return if lines.is_empty() {
            vec![format!("codec: {{ {kind}: {{}} }}")]
        } else {
            section("codec", kind, lines)
        };
    }
    let Some(position) = &shape.position else {
        let advice = [
            "# No field looks like a position. Without one, a reconnect or a poll can lose or repeat records.",
            "# position: { at: /seq, order: increasing }",
        ];
        if lines.is_empty() {
            return advice.into_iter().map(str::to_owned).chain([format!("codec: {{ {kind}: {{}} }}")]).collect();
        }
        lines.extend(advice.map(str::to_owned));
        return section("codec", kind, lines);
    };
    if is_event_id(position, sample, shape) {
        lines.push("# The event ID is sent as Last-Event-ID on each reconnect.".to_owned());
    }
    if declares_order(position, origin) {
        lines.push("# The sampled values were in order. Check that the upstream guarantees this, because".to_owned());
        lines.push("# `order: increasing` drops records at or before the stored position as repeats.".to_owned());
        lines.push(format!("position: {{ at: {}, order: increasing }}", scalar(&position.pointer)));
    } else {
        lines.push("# If this value always increases, also from one connection or response to the next,".to_owned());
        lines.push("# add `order: increasing` to drop repeated records.".to_owned());
        lines.push(format!("position: {{ at: {} }}", scalar(&position.pointer)));
    }
    section("codec", kind, lines)
}

fn sink(id: &FlowId, sample: &Sample, shape: &Shape<'_>, key: &[String]) -> Vec<String> {
    let mut table = sql_name(id.as_str());
    if table.starts_with("tenure_") || table.starts_with("sqlite_") {
        table.insert_str(0, "feed_");
    }
    let mut lines = vec![
        "# For PostgreSQL, replace `sqlite` with `postgres`, and `path` with `url: { env: PG_URL }` and `commits: packed`.".to_owned(),
        "path: feeds.db".to_owned(),
        format!("table: {}", scalar(&table)),
        "columns:".to_owned(),
    ];
    let fields = &shape.fields[..shape.fields.len().min(MAX_COLUMNS)];
    // The fields of an event's data are the interesting ones, so their names get no prefix.
    let prefix = if sample.is_event_stream && shape.each.is_none() { "/data/" } else { "" };
    let name_of = |field: &Field<'_>| match field.pointer.strip_prefix(prefix).unwrap_or(&field.pointer) {
        "" => shape.each.clone().unwrap_or_default(),
        pointer => pointer.trim_end_matches("/{index}").to_owned(),
    };
    let names = Vec::from_iter(fields.iter().map(name_of));
    let names = unique_names(names.iter().map(String::as_str));
    for (name, field) in names.iter().zip(fields) {
        let kind = match epoch_unit(&name_of(field), &field.values) {
            Some(unit) => format!("epoch: {}", unit.key()),
            None => format!("type: {}", column_type(&field.pointer, &field.values)),
        };
        if kind == "type: timestamp" {
            lines.push(
                "  # This time has no offset. To convert it, replace `type` with a `time_zone`, such as UTC."
                    .to_owned(),
            );
        }
        let (name, at) = (scalar(name), scalar(&field.pointer));
        lines.push(format!("  {name}: {{ at: {at}, {kind} }}{}", example(field, sample)));
    }
    if shape.fields.len() > fields.len() {
        lines.push(format!("  # {} more fields have no column.", shape.fields.len() - fields.len()));
    }
    if sample.is_polled && key.is_empty() && names.iter().all(|name| name != "received_at") {
        lines.push("  received_at: { meta: received_at }".to_owned());
    }
    let (name, what) = if let Notation::Lines = shape.notation { ("line", "line") } else { (RAW_COLUMN, "record") };
    if !shape.has_parallel_arrays {
        lines.push(format!("  {name}: \"\"  # the entire {what}"));
    }
    if !key.is_empty() {
        let name = |pointer: &String| Some(scalar(&names[fields.iter().position(|field| field.pointer == *pointer)?]));
        lines.push("# This key is a guess from the sample. Check that it identifies a record, because a".to_owned());
        lines.push("# later record with the same key replaces the row.".to_owned());
        lines.push(format!("key: [{}]", Vec::from_iter(key.iter().filter_map(name)).join(", ")));
        lines.push("on_conflict: update".to_owned());
    }
    section("sink", "sqlite", lines)
}

/// Returns a comment with a sampled value, unless the field's name suggests a credential.
fn example(field: &Field<'_>, sample: &Sample) -> String {
    let Some(json) = field.values.first().filter(|_| !is_sensitive(&field.pointer)) else { return String::new() };
    let text = serde_json::from_str::<String>(json).unwrap_or_else(|_| json.lines().map(str::trim).collect());
    let shown = shortened(&sample.masks.text(&text), MAX_EXAMPLE_CHARS);
    let is_bare = !json.starts_with('"') && shown.bytes().all(|byte| matches!(byte, b' '..=b'~'));
    format!("  # {}", if is_bare { shown } else { quoted(&shown) })
}

fn section(name: &str, kind: &str, lines: Vec<String>) -> Vec<String> {
    [format!("{name}:"), format!("  {kind}:")]
        .into_iter()
        .chain(lines.into_iter().map(|it| format!("    {it}")))
        .collect()
}

/// Returns `text` as a YAML string, in quotes unless it is certainly read as the same string without them.
fn scalar(text: &str) -> String {
    let is_plain = text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '/')
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_./-".contains(&byte))
        && !KEYWORDS.iter().any(|keyword| keyword.eq_ignore_ascii_case(text));
    if is_plain { text.to_owned() } else { quoted(text) }
}

/// Returns `text` in double quotes, on one line. Everything except visible ASCII, letters and digits is escaped.
fn quoted(text: &str) -> String {
    let escaped = text.chars().map(|c| match c {
        '"' | '\\' => format!("\\{c}"),
        '\n' => "\\n".to_owned(),
        ' '..='~' => c.to_string(),
        _ if c.is_alphanumeric() => c.to_string(),
        '\0'..='\u{ffff}' => format!("\\u{:04x}", u32::from(c)),
        _ => format!("\\U{:08x}", u32::from(c)),
    });
    format!("\"{}\"", escaped.collect::<String>())
}
