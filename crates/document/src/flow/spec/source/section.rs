//! Defines [`Source`] from the list of sources, and implements the behaviour that all sources share.

use std::{any::Any, cmp::Ordering};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{FeedEnd, LoginStep, Source, SourceCapabilities, SourceKind, SourceSettings};
use crate::flow::{
    broker_position::InvalidPosition,
    spec::{ControlMessages, Document, ProblemList, Secret, Text, placeholders},
};

/// Defines [`Source`] and [`SourceKind`] from a list of `key: Variant(Settings)`. Each settings type has a constant
/// `INFO`, and implements [`SourceSettings`].
macro_rules! define_sources {
    ($($(#[$doc:meta])* $key:ident: $variant:ident($type:ty),)+) => {
        /// The source that a feed is read from. Set exactly one kind of source.
        #[derive(Clone, PartialEq, Debug, Default, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
        #[serde(deny_unknown_fields)]
        pub struct Source {
            $(
                $(#[$doc])*
                #[serde(default, skip_serializing_if = "Option::is_none")]
                $key: Option<Box<$type>>,
            )+
            /// HTTP requests to make before each connection, for example to get a ticket or a cookie. A source that
            /// polls or reads pages keeps the saved values for an hour, or until the upstream rejects them. Only for
            /// `tcp`, `websocket`, `http` and `exec`. Default: none.
            #[serde(default, skip_serializing_if = "<[_]>::is_empty")]
            pub login: Box<[LoginStep]>,
            /// How many connections the upstream allows per feed. With `one`, the flow is strict by default: the next
            /// node connects only after the previous node has disconnected. Default: `many`.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            pub readers: Option<Readers>,
            /// Whether the flow completes when its feed ends. A feed ends when the command exits with status 0, the
            /// WebSocket closes with code 1000, or the HTTP response is complete. The flow is then `terminated` with
            /// the reason `completed`. With a `serve` sink, only the reader's response ends. Only for `exec`,
            /// `websocket` and `http`. Default: `false`, which reconnects when the feed ends.
            #[serde(default, skip_serializing_if = "super::is_default")]
            pub finite: bool,
        }

        /// A reference to the settings of one kind of source. Only the code that opens sources should need it. Other
        /// code asks for the source's [capabilities](Source::capabilities).
        #[derive(Clone, Copy, Debug)]
        pub enum SourceKind<'s> {
            $(
                #[doc = concat!("The `", stringify!($key), "` source.")]
                $variant(&'s $type),
            )+
        }

        impl<'s> SourceKind<'s> {
            fn parts(self) -> (&'static ConnectorInfo, &'s dyn SourceSettings) {
                match self {
                    $(SourceKind::$variant(settings) => (&<$type>::INFO, settings),)+
                }
            }
        }

        impl Source {
            /// The description of every kind of source.
            pub const ALL: &[&ConnectorInfo] = &[$(&<$type>::INFO),+];

            /// Returns all sources that are set. A validated document has exactly one.
            pub fn given(&self) -> impl Iterator<Item = SourceKind<'_>> {
                [$(self.$key.as_deref().map(SourceKind::$variant)),+].into_iter().flatten()
            }

            fn given_mut(&mut self) -> impl Iterator<Item = &mut dyn SourceSettings> {
                [$(self.$key.as_deref_mut().map(|it| it as &mut dyn SourceSettings)),+].into_iter().flatten()
            }
        }

        $(
            impl From<$type> for Source {
                fn from(settings: $type) -> Source {
                    Source { $key: Some(Box::new(settings)), ..Source::default() }
                }
            }
        )+
    };
}

pub(super) use define_sources;

/// How many connections the upstream allows per feed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Readers {
    /// Only one connection per feed. The upstream would refuse a second connection, or would switch the feed over to
    /// it.
    One,
    /// Any number of connections.
    Many,
}

impl<'s> SourceKind<'s> {
    fn settings(self) -> &'s dyn SourceSettings {
        self.parts().1
    }
}

impl Source {
    /// Returns the key that selects this source in a flow document.
    pub fn kind(&self) -> &'static str {
        self.given().next().map_or("", |source| source.parts().0.key)
    }

    /// Returns the source's settings. Only a document that has not been validated can have none.
    pub fn settings(&self) -> Option<&dyn SourceSettings> {
        self.given().next().map(SourceKind::settings)
    }

    /// Returns the source's settings if the source is of the kind `T`. This is for code that is about that one kind of
    /// source. To decide how a source behaves, use [`Source::capabilities`], which every new source has to declare.
    pub fn get<T: SourceSettings>(&self) -> Option<&T> {
        (self.settings()? as &dyn Any).downcast_ref()
    }

    /// Like [`Source::get`], for modification.
    pub fn get_mut<T: SourceSettings>(&mut self) -> Option<&mut T> {
        (self.given_mut().next()? as &mut dyn Any).downcast_mut()
    }

    /// Returns this source with the given `finite` setting.
    #[must_use]
    pub fn with_finite(self, finite: bool) -> Source {
        Source { finite, ..self }
    }

    /// Returns how the source behaves.
    pub fn capabilities(&self) -> SourceCapabilities {
        self.settings().map_or(SourceCapabilities::STREAM, SourceSettings::capabilities)
    }

    /// Returns the paths of the files that the source reads on the node, other than secrets.
    pub fn files(&self) -> Vec<&str> {
        self.given().flat_map(|source| source.settings().files()).collect()
    }

    /// Returns the name of the node's command that the source runs, if it runs one.
    pub fn command(&self) -> Option<&str> {
        self.settings()?.command()
    }

    /// Returns the source's `hello`, `keepalive` and `answers` settings.
    pub fn control_messages(&self) -> ControlMessages<'_> {
        self.settings().map(SourceSettings::control_messages).unwrap_or_default()
    }

    /// See [`SourceSettings::check_position`].
    ///
    /// # Errors
    /// Fails if the source cannot resume from the position.
    pub fn check_position(&self, position: &str, current: Option<&str>) -> Result<Option<Ordering>, InvalidPosition> {
        self.settings().map_or(Ok(None), |source| source.check_position(position, current))
    }

    /// See [`SourceSettings::requested_position`].
    pub fn requested_position(&self, position: &str) -> String {
        self.settings().map_or_else(|| position.to_owned(), |source| source.requested_position(position))
    }

    /// Returns the source's URL, if it makes an HTTP request.
    pub fn url(&self) -> Option<&str> {
        self.settings()?.request().map(|(url, _)| url)
    }

    /// Returns the headers of the source's HTTP request.
    pub fn headers(&self) -> impl Iterator<Item = (&String, &Text)> {
        self.settings().and_then(SourceSettings::request).into_iter().flat_map(|(_, headers)| headers)
    }

    /// True if any request header contains the `{position}` placeholder.
    pub fn has_position_in_a_header(&self) -> bool {
        self.headers()
            .any(|(_, text)| matches!(text, Text::Plain(text) if placeholders(text).any(|name| name == "position")))
    }

    /// Calls `visit` with the name and the value of each of the source's secrets.
    pub(in crate::flow::spec) fn visit_secrets(&mut self, visit: &mut dyn FnMut(&str, &mut Secret)) {
        self.given_mut().for_each(|source| source.visit_secrets(visit));
        self.login.iter_mut().for_each(|LoginStep::Request(request)| request.visit_secrets(visit));
    }

    pub(in crate::flow::spec) fn check(&self, document: &Document, problems: &mut ProblemList) {
        let given = self.given().count();
        if given != 1 {
            let keys: Vec<&str> = Source::ALL.iter().map(|info| info.key).collect();
            let (others, last) = (keys[..keys.len() - 1].join(", "), keys[keys.len() - 1]);
            problems.add("source", format!("set exactly one of {others} and {last}; found {given}"));
        }
        if self.finite && self.given().all(|source| source.settings().capabilities().end == FeedEnd::Unknown) {
            problems.add(
                "source.finite",
                "only exec, websocket and http sources can be finite: other connections close in the same way whether \
                 the upstream finished or was killed",
            );
        }
        if self.capabilities().keeps_position && document.codec.position().is_some() {
            problems.add(
                format!("codec.{}.position", document.codec.kind()),
                format!("the {} source keeps the feed's position itself; remove `position`", self.kind()),
            );
        }
        self.given().for_each(|source| source.settings().check(document, problems));
        document.check_login(problems);
    }
}
