//! Names a sink in messages before it has been opened, using only the flow document.

use std::fmt;

use tenure_document::flow::{
    Reason,
    spec::{Database, DatabaseAddress, Sink},
};

/// Describes a sink for users: its file or table, and where its address comes from. The description uses only the flow
/// document, and never shows the value of a secret. Errors from an open sink show the actual address instead.
#[derive(Clone, Copy, Debug)]
pub struct SinkLabel<'s>(pub &'s Sink);

impl SinkLabel<'_> {
    /// Returns `reason` with this label prepended to its detail.
    pub fn annotate(self, reason: &Reason) -> Reason {
        reason.clone().map_detail(|detail| format!("{self}: {detail}"))
    }
}

impl fmt::Display for SinkLabel<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let plural = if self.0.table_names().count() > 1 { "s" } else { "" };
        let tables = format!("{}{plural} {}", self.0.table_noun(), Vec::from_iter(self.0.table_names()).join(", "));
        match self.0 {
            Sink::Stdout(_) => f.write_str("standard output"),
            Sink::Sqlite(sqlite) => write!(f, "sqlite {} {tables}", sqlite.path),
            Sink::Http(_) => f.write_str("the receiver"),
            Sink::Serve(_) => f.write_str("the reader"),
            sink => match sink.database().as_ref().map(Database::address) {
                Some(DatabaseAddress::Secret(url)) => write!(f, "{} {tables} (url: {})", sink.kind(), url.origin()),
                Some(DatabaseAddress::Plain(address)) => f.write_str(address),
                None => f.write_str(sink.kind()),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_display_name_of_a_sink_is_built_from_the_flow_document() {
        let label = |json: &str| SinkLabel(&serde_json::from_str(json).unwrap()).to_string();
        let postgres = label(r#"{"postgres": {"url": {"env": "PG_URL"}, "table": "trades"}}"#);
        assert_eq!(postgres, "postgres table trades (url: PG_URL)");
        assert_eq!(label(r#"{"sqlite": {"path": "feeds.db", "table": "t"}}"#), "sqlite feeds.db table t");
        assert_eq!(label(r#"{"stdout": {}}"#), "standard output");
    }
}
