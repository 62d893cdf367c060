//! The facts that every source, codec and sink declares about itself.

use crate::version::Release;

/// The additions to flow documents that the previous release cannot read, each with the release that introduced it.
///
/// Each entry is a path of keys in the document's JSON form. `*` matches any key. If the field is old and only a value
/// is new, the last part of the path is that value, or `[]` for a list. Keys after `[]` are looked up in each item of
/// the list.
pub type Additions = &'static [(&'static str, Release)];

/// The facts about a kind of source, codec or sink that do not depend on its settings.
#[derive(Debug)]
pub struct ConnectorInfo {
    /// The key that selects the connector in a flow document.
    pub key: &'static str,
    /// The settings that the previous release cannot read. They are refused while such a node is live.
    pub added: Additions,
    /// The paths of the settings that can hold a secret, relative to the connector's key. `*` matches any key or item.
    /// They are used to seal and hide the secrets in a catalog's template, which is not a typed document yet.
    pub secret_fields: &'static [&'static str],
    /// The settings in which a catalog's template may refer to a row. Each path is relative to the connector's key. `*`
    /// matches any key, and a final `**` matches any number of keys. The first matching entry applies, and a row can
    /// never fill a setting that is not listed.
    pub row_fields: &'static [(&'static str, RowField)],
}

/// How a setting may be filled from a catalog's row.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RowField {
    /// Ordinary text, or a number or a flag if the setting requires one. Holds a valid sample value, which is used to
    /// validate a template before there are any rows.
    Plain(&'static str),
    /// Like `Plain`, for the address of a server. The row then needs the operator's approval for a private one.
    Server(&'static str),
    /// The text of a secret that is written inline as `{ value: ... }`.
    Secret,
    /// A database's connection string that is written inline as `{ value: ... }`.
    Connection,
    /// Text that is sent upstream. The row's value must be passed as a parameter instead, so that it is escaped.
    ThroughParam,
}

impl RowField {
    /// Ordinary text or a number, for which `1` is a valid value.
    pub const TEXT: RowField = RowField::Plain("1");
    /// A duration.
    pub const SPAN: RowField = RowField::Plain("1s");
}

impl ConnectorInfo {
    /// Returns how the setting at `path` may be filled from a catalog's row, or `None` if it may not.
    pub fn row_field(&self, path: &[&str]) -> Option<RowField> {
        self.row_fields.iter().find(|(pattern, _)| path_matches(pattern, path)).map(|(_, field)| *field)
    }
}

fn path_matches(pattern: &str, path: &[&str]) -> bool {
    let mut keys = path.iter();
    for part in pattern.split('.') {
        if part == "**" {
            return true;
        }
        if !keys.next().is_some_and(|key| part == "*" || part == *key) {
            return false;
        }
    }
    keys.next().is_none()
}

/// Defines an enum with one variant per connector. Each connector's type has a constant `INFO`, and implements the
/// given trait.
macro_rules! connector_enum {
    ($(#[$doc:meta])* $name:ident: $settings:ident { $($(#[$attribute:meta])* $variant:ident($type:ty),)+ }) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Debug, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
        #[serde(rename_all = "snake_case", deny_unknown_fields)]
        pub enum $name {
            $($(#[$attribute])* $variant($type),)+
        }

        impl $name {
            /// The description of every kind.
            pub const ALL: &[&ConnectorInfo] = &[$(&<$type>::INFO),+];

            /// Returns the key that selects this kind in a flow document.
            pub fn kind(&self) -> &'static str {
                match self {
                    $($name::$variant(_) => <$type>::INFO.key,)+
                }
            }

            /// Returns the settings, through the interface that all kinds share.
            pub fn settings(&self) -> &dyn $settings {
                match self {
                    $($name::$variant(settings) => settings,)+
                }
            }

            /// Returns the settings for modification.
            pub fn settings_mut(&mut self) -> &mut dyn $settings {
                match self {
                    $($name::$variant(settings) => settings,)+
                }
            }
        }
    };
}

pub(super) use connector_enum;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_field_pattern_must_match_the_complete_path_of_the_field() {
        for (pattern, path, expected) in [
            ("every", "every", true),
            ("every", "every.unit", false),
            ("keepalive.every", "keepalive", false),
            ("hello.*.expect.**", "hello.0.expect", true),
            ("hello.*.expect.**", "hello.0.expect.is.1", true),
            ("hello.*.expect.**", "hello.0.send", false),
        ] {
            assert_eq!(path_matches(pattern, &path.split('.').collect::<Vec<_>>()), expected, "{pattern} {path}");
        }
    }
}
