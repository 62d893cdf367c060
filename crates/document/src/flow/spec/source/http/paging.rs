//! The settings with which an `http` source or a catalog's list finds its next page.

use std::{collections::BTreeMap, fmt};

use schemars::JsonSchema;
use serde::{
    Deserialize, Deserializer, Serialize,
    de::{self, MapAccess, Visitor, value::MapAccessDeserializer},
};

use super::{HttpSource, has_position_placeholder};
use crate::flow::guarantees::sends_position;
use crate::flow::spec::{
    Codec, Document, PositionStore, ProblemList, RecordForm, SpecProblem, Text, Values, check::check_pointer,
    placeholders,
};

const NEEDS_AN_END: &str =
    "requires `every` to keep polling after the last page, or `source.finite: true` to complete the flow";

/// How the next page is found.
#[derive(Clone, PartialEq, Debug, Serialize, JsonSchema)]
#[serde(untagged)]
pub enum NextPage {
    /// `link` for the `Link` header, or a JSON pointer to a URL in the body, such as `/paging/next`.
    Link(Box<str>),
    /// One link in an array of links.
    Listed(ListedLink),
    /// An offset or a page number in the URL's query.
    Counted(PageCounter),
}

/// Selects the link to the next page in an array, as in `{ in: /link, where: { /relation: next }, at: /url }`.
#[derive(Clone, PartialEq, Debug, Serialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ListedLink {
    /// A JSON pointer to the array.
    #[serde(rename = "in")]
    pub array: String,
    /// The values that the link must have, by their JSON pointers within the link.
    #[serde(rename = "where")]
    pub conditions: BTreeMap<String, Values>,
    /// A JSON pointer to the URL within the link.
    pub at: String,
}

/// Counts in a parameter of the URL's query, as in `{ parameter: offset, counts: records }`. The count starts at the
/// parameter's value in `url`. If `url` has none, it starts at 0 for `records`. For `pages`, a flow's `url` must have the
/// number of the first page, and a catalog's list starts at 1.
#[derive(Clone, PartialEq, Debug, Serialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PageCounter {
    /// The name of the query parameter.
    pub parameter: String,
    /// What the parameter counts.
    pub counts: CountedUnit,
}

/// What a query parameter counts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum CountedUnit {
    /// The parameter is an offset, which grows by the number of records in each page.
    Records,
    /// The parameter is a page number.
    Pages,
}

/// A further condition that ends paging.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum PagingEnd {
    /// A page without records is the last one, even if it has a link or meets `has_more`.
    EmptyPage,
}

impl NextPage {
    /// True if the link is in the `Link` header.
    pub fn is_header(&self) -> bool {
        matches!(self, NextPage::Link(link) if &**link == "link")
    }

    /// Returns the JSON pointer to the part of the body that has the link.
    pub fn pointer(&self) -> Option<&str> {
        match self {
            NextPage::Link(pointer) => (!self.is_header()).then_some(&**pointer),
            NextPage::Listed(link) => Some(&link.array),
            NextPage::Counted(_) => None,
        }
    }

    /// Returns the problems of this setting, which is at `path`.
    pub(crate) fn problems(&self, path: &str) -> Vec<SpecProblem> {
        let mut problems = ProblemList::default();
        match self {
            NextPage::Link(_) if self.is_header() => (),
            NextPage::Link(pointer) if pointer.starts_with('/') => check_pointer(path, pointer, &mut problems),
            NextPage::Link(_) => problems.add(path, "must be `link`, or a JSON pointer such as /next"),
            NextPage::Listed(ListedLink { array, conditions, at }) => {
                conditions.keys().chain([array, at]).for_each(|pointer| check_pointer(path, pointer, &mut problems));
            }
            NextPage::Counted(counter) if counter.parameter.is_empty() => {
                problems.add(path, "has an empty `parameter`; write the name that the API uses, such as offset");
            }
            NextPage::Counted(_) => (),
        }
        problems.0
    }
}

/// Implemented by hand, because a derived untagged enum would not report which part of the value is wrong.
impl<'de> Deserialize<'de> for NextPage {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<NextPage, D::Error> {
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields)]
        struct Keys {
            #[serde(rename = "in")]
            array: Option<String>,
            #[serde(rename = "where")]
            conditions: Option<BTreeMap<String, Values>>,
            at: Option<String>,
            parameter: Option<String>,
            counts: Option<CountedUnit>,
        }

        struct Either;

        impl<'de> Visitor<'de> for Either {
            type Value = NextPage;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string")
            }

            fn visit_str<E>(self, text: &str) -> Result<NextPage, E> {
                Ok(NextPage::Link(text.into()))
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<NextPage, A::Error> {
                let Keys { array, conditions, at, parameter, counts } =
                    Keys::deserialize(MapAccessDeserializer::new(map))?;
                match (array, conditions, at, parameter, counts) {
                    (Some(array), Some(conditions), Some(at), None, None) => {
                        Ok(NextPage::Listed(ListedLink { array, conditions, at }))
                    }
                    (None, None, None, Some(parameter), Some(counts)) => {
                        Ok(NextPage::Counted(PageCounter { parameter, counts }))
                    }
                    _ => Err(de::Error::custom("set either `parameter` and `counts`, or `in`, `where` and `at`")),
                }
            }
        }

        deserializer.deserialize_any(Either)
    }
}

impl HttpSource {
    pub(super) fn check_paging(&self, document: &Document, problems: &mut ProblemList) {
        self.check_has_more(document, problems);
        self.check_next(document, problems);
        for (field, is_set) in [("rescan", self.rescan), ("until", self.until.is_some())] {
            if is_set && !self.has_pages() {
                problems
                    .add(format!("source.http.{field}"), "requires `next` or `has_more`, which finds the next page");
            }
        }
        if self.rescan && document.codec.position().is_some_and(|position| position.increases()) {
            let message = "would drop every record of a later scan as a repeat; remove the position's `order`, and \
                use a unique key with `on_conflict`";
            problems.add("source.http.rescan", message);
        }
        match &self.next_poll {
            Some(_) if self.next.as_ref().is_none_or(|next| matches!(**next, NextPage::Counted(_))) => {
                problems.add("source.http.next_poll", "requires a link in `next`, such as /@odata.nextLink");
            }
            Some(pointer) => check_pointer("source.http.next_poll", pointer, problems),
            None => (),
        }
    }

    fn check_next(&self, document: &Document, problems: &mut ProblemList) {
        const PATH: &str = "source.http.next";
        let Some(next) = &self.next else { return };
        if let Some(SpecProblem { path, message }) = next.problems(PATH).into_iter().next() {
            return problems.add(path, message);
        }
        let has_plain_pages =
            matches!(&document.codec, Codec::Ndjson(it) if it.framing.is_none() && it.prefix.is_none());
        let first_step = document.codec.each().and_then(|each| each.steps().next());
        let problem = if self.events || self.has_more.is_some() || self.ignore_next_link {
            "cannot be combined with `events`, `has_more` or `ignore_next_link`; remove one of them"
        } else if !has_plain_pages || first_step.is_none() {
            "requires the codec ndjson with `each`, and without `framing` or `prefix`; write `each: \"\"` if a page is \
             an array"
        } else if document.codec.position().is_some() || has_position_placeholder(self) || self.has_position_in_body() {
            "makes the link the flow's position; remove the codec's `position` and any {position}"
        } else if !self.rescan && placeholders(&self.url).any(|name| document.is_clock(name)) {
            "cannot be used with {now} in the url, because the stored link would keep the time of the first page; set \
             `rescan: true` to start each poll at the first page"
        } else if let NextPage::Counted(PageCounter { parameter, counts: CountedUnit::Pages }) = &**next
            && !self.url.starts_with('{')
            && !self
                .url
                .split(['?', '&'])
                .skip(1)
                .any(|pair| pair.replace("%5B", "[").replace("%5D", "]").starts_with(&format!("{parameter}=")))
        {
            let fix = format!(
                "needs the number of the first page in the url, because APIs differ; add {parameter}=1 or {parameter}=0 to its query"
            );
            return problems.add(PATH, fix);
        } else if matches!(self.path, Some(Text::Secret(_))) {
            "cannot be used with a secret `path`, because the flow's position would show that path"
        } else if document.sink.capabilities().position == PositionStore::Reader {
            "cannot be used with a serve sink, whose reader would not receive the link"
        } else if self.every.is_none() && !document.source.finite {
            NEEDS_AN_END
        } else {
            return;
        };
        problems.add(PATH, problem);
    }

    fn check_has_more(&self, document: &Document, problems: &mut ProblemList) {
        const PATH: &str = "source.http.has_more";
        let Some(condition) = &self.has_more else { return };
        condition.check(PATH, problems);
        let problem = if self.events {
            "cannot be combined with `events`, because an event stream has no pages; remove one of them"
        } else if condition.pattern.is_some() {
            "does not support `match`; use `is`"
        } else if document.codec.capabilities().input != RecordForm::Json {
            "requires JSON responses; use the codec ndjson"
        } else if document.codec.position().is_none() {
            "requires a position to request the next page with; set the codec's `position`, such as ^/next or /id"
        } else if !sends_position(document) {
            "would request the same page again; put {position} into the url, a header or the body"
        } else if self.every.is_none() && !document.source.finite {
            NEEDS_AN_END
        } else {
            return;
        };
        problems.add(PATH, problem);
    }
}
