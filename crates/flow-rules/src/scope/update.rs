//! Predicts what an update of a flow's document does to the flow's position.

use std::fmt;

use serde::{Deserialize, Serialize};
use tenure_document::{
    flow::{
        Document,
        spec::{Database, DatabaseAddress, PositionStore, Sink},
    },
    moment::Rng,
};

use super::{
    MAX_FORMER_POSITIONS, MQTT_FIELD, TABLE_SEPARATOR, joined, overlap, remainder, scope_of, split, tables_in,
};

/// What a flow's record keeps about the earlier scopes of the flow's position.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ScopeHistory {
    /// The sinks and scopes that the flow has left, newest first. They serve only for predictions, because the sink has
    /// the positions.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub left: Vec<String>,
    /// The entries of `left` that are older than a seek or a restart from the start. Such a request discards their
    /// positions if it reaches the sink together with a change of scope, and only the sink knows whether it did.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub left_before_reset: Vec<String>,
    /// The scopes whose position the next claim takes over, as requested with `apply --keep-positions`. The holder
    /// clears them after that claim.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub carried: Vec<String>,
    /// The scopes that a stopped flow has left without `--keep-positions`, newest first. The sink still has the flow's
    /// position in the last of them, so a request can carry it over until the flow is resumed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub uncarried: Vec<String>,
}

/// What an update does to a flow's position.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PositionEffect {
    /// The flow starts without a position.
    StartsAgain,
    /// The documents do not show whether the flow keeps its position.
    MayStartAgain,
    /// The flow returns to a position that it has left.
    ResumesEarlier,
    /// The flow keeps its position, on request, because only a spelling changes, or because it keeps one of its tables.
    Kept,
}

/// An update that concerns a flow's position. It is displayed as its cause.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PositionChange {
    /// What happens to the position.
    pub effect: PositionEffect,
    /// Whether the flow starts again, but would keep its position with `apply --keep-positions`.
    pub can_keep: bool,
    /// Each part of the document that changes, such as "the table changes from a to b".
    causes: Vec<String>,
    /// Whether the stored scope is spelled differently from the new one.
    has_new_scope: bool,
    /// Whether a request could carry the position over.
    can_carry: bool,
    /// Whether the flow may return to a scope in which it has run.
    is_return: bool,
    /// Whether the position is carried over on request.
    is_carried: bool,
    /// Whether the flow certainly leaves its database or its scope.
    leaves: bool,
    /// Whether the flow may leave its database, although the documents do not show that.
    is_database_unsure: bool,
}

/// Whether two documents name the same thing.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Likeness {
    Same,
    Respelled,
    Unsure,
    Different,
}

impl PositionEffect {
    /// Returns the name that the API uses for this effect.
    pub fn as_str(self) -> &'static str {
        match self {
            PositionEffect::StartsAgain => "starts_again",
            PositionEffect::MayStartAgain => "may_start_again",
            PositionEffect::ResumesEarlier => "resumes_earlier",
            PositionEffect::Kept => "kept",
        }
    }
}

impl PositionChange {
    /// Compares the documents. `keep` says whether the user asks to carry the position over. Returns `None` if the flow
    /// has no position, or if the update does not concern it.
    pub fn between(old: &Document, new: &Document, history: &ScopeHistory, keep: bool) -> Option<PositionChange> {
        if !stores_position(old) {
            return None;
        }
        let (old_scope, new_scope) = (scope_of(old), scope_of(new));
        let ((old_table, old_field), (new_table, new_field)) = (split(&old_scope), split(&new_scope));
        if old_field == MQTT_FIELD && new_field == MQTT_FIELD {
            return None;
        }
        let mut causes = Vec::new();
        let (database, cause) = compare_databases(&old.sink, &new.sink);
        causes.extend((database != Likeness::Same).then_some(cause));
        let table = match database {
            Likeness::Different => Likeness::Same,
            Likeness::Same | Likeness::Respelled | Likeness::Unsure => compare_tables(&new.sink, old_table, new_table),
        };
        if table != Likeness::Same {
            let [from, to] = [old_table, new_table].map(|tables| tables.replace(TABLE_SEPARATOR, ", "));
            let subject =
                if old.sink.has_routes() || new.sink.has_routes() { "tables change" } else { "table changes" };
            causes.push(format!("the {subject} from {from} to {to}"));
        }
        let field = if old_field == new_field { Likeness::Same } else { Likeness::Different };
        if field != Likeness::Same {
            let new_field = if new_field.is_empty() { "none" } else { new_field };
            causes.push(format!("the source of the position changes from {old_field} to {new_field}"));
        }
        let can_carry = database != Likeness::Different && (field == Likeness::Same || has_same_form(old, new));
        let has_new_scope = old_scope != new_scope;
        let is_carried = keep && can_carry && (has_new_scope || !history.uncarried.is_empty());
        let likeness = database.max(table).max(field);
        let is_database_unsure = database == Likeness::Unsure;
        let leaves = likeness == Likeness::Different;
        let earlier = history.earlier_place(new).filter(|_| leaves && !is_database_unsure);
        let is_return = earlier.is_some();
        let is_return_unsure = earlier.is_some_and(|(likeness, _)| likeness == Likeness::Unsure);
        let effect = match likeness {
            Likeness::Same if is_carried => {
                causes.push("the flow has not run since its table or its source of positions changed".into());
                PositionEffect::Kept
            }
            Likeness::Same => return None,
            _ if is_carried && is_database_unsure => PositionEffect::MayStartAgain,
            _ if is_carried && is_return => {
                let has_run = if is_return_unsure { "may have run" } else { "has run" };
                causes.push(format!(
                    "the flow {has_run} there before, and --keep-positions would skip the records that it has read \
                     since; omit the option to resume from the earlier position"
                ));
                PositionEffect::MayStartAgain
            }
            _ if is_carried => PositionEffect::Kept,
            Likeness::Respelled => {
                if history.has_run_in_an_added_table(old, new) {
                    let cause = "the flow has run in an added table before, and that table gets the records after the \
                        current position even if it already has them";
                    causes.push(cause.into());
                }
                PositionEffect::Kept
            }
            Likeness::Unsure if is_database_unsure => PositionEffect::MayStartAgain,
            Likeness::Unsure => {
                causes.push("the flow keeps its position if both names are the same table".into());
                PositionEffect::MayStartAgain
            }
            Likeness::Different if earlier.is_some_and(|(_, place)| history.left_before_reset.contains(place)) => {
                causes.push("a seek or a restart from the start may have discarded the earlier position there".into());
                PositionEffect::MayStartAgain
            }
            Likeness::Different if is_return_unsure => {
                causes.push(
                    "the flow has left a table with a similar name, and resumes from its position there if both names \
                     are the same table"
                        .into(),
                );
                PositionEffect::MayStartAgain
            }
            Likeness::Different if is_return => PositionEffect::ResumesEarlier,
            Likeness::Different => PositionEffect::StartsAgain,
        };
        Some(PositionChange {
            effect,
            can_keep: effect == PositionEffect::StartsAgain && can_carry && !is_database_unsure,
            causes,
            has_new_scope,
            can_carry,
            is_return,
            is_carried,
            leaves,
            is_database_unsure,
        })
    }

    /// Returns whether a position of the old document may still be valid under the new one.
    pub fn may_keep_position(&self) -> bool {
        self.is_carried || !self.leaves
    }
}

impl fmt::Display for PositionChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.causes.join("; "))
    }
}

impl ScopeHistory {
    /// Returns the history after `change`, which is the result of replacing the document `old` with `new`.
    /// `is_stopped` says whether the flow is suspended or terminated.
    #[must_use]
    pub fn after(mut self, old: &Document, new: &Document, change: &PositionChange, is_stopped: bool) -> ScopeHistory {
        if change.is_database_unsure {
            self.left.clear();
        } else if change.leaves {
            let (from, to) = (place(old), place(new));
            self.left.retain(|it| *it != from && *it != to);
            self.left.insert(0, from);
            self.left.truncate(MAX_FORMER_POSITIONS);
        } else if let (from, to) = (scope_of(old), scope_of(new))
            && change.has_new_scope
            && overlap(&from, &to)
        {
            // The sink remembers the position in a table that is removed from the list.
            let removed = remainder(&from, &to).map(|scope| place_of_database(old) + &scope);
            self.left.retain(|it| Some(it) != removed.as_ref());
            self.left.splice(..0, removed);
            self.left.truncate(MAX_FORMER_POSITIONS);
            // If the list changes again before the next claim, the stored scope may have no table of the last list.
            self.carried.insert(0, from);
            self.carried.truncate(MAX_FORMER_POSITIONS);
        }
        self.left_before_reset.retain(|it| self.left.contains(it));
        // The flow may not have claimed its fence since an earlier change, so the sink may have any of these scopes.
        let mut passed = vec![scope_of(old)];
        passed.append(&mut self.uncarried);
        if change.is_carried || change.leaves {
            passed.append(&mut self.carried);
        }
        passed.truncate(MAX_FORMER_POSITIONS);
        if change.is_carried {
            self.carried = passed;
        } else if is_stopped && change.can_carry && !change.is_database_unsure {
            let to = scope_of(new);
            self.uncarried = match passed.iter().position(|scope| *scope == to) {
                Some(index) => passed.split_off(index + 1),
                None if change.is_return => Vec::new(),
                None => passed,
            };
        }
        self
    }

    fn has_run_in_an_added_table(&self, old: &Document, new: &Document) -> bool {
        let (database, from, to) = (place_of_database(new), scope_of(old), scope_of(new));
        let added = remainder(&to, &from).filter(|_| overlap(&from, &to));
        let mut earlier = self.left.iter().filter_map(|place| place.strip_prefix(database.as_str()));
        added.is_some_and(|added| earlier.any(|scope| overlap(scope, &added)))
    }

    /// Returns the entry of `left` that is most like the sink and scope of `document`, unless all of them differ.
    fn earlier_place(&self, document: &Document) -> Option<(Likeness, &String)> {
        let (database, scope) = (place_of_database(document), scope_of(document));
        let (table, field) = split(&scope);
        let candidates = self.left.iter().filter_map(|place| {
            let earlier = place.strip_prefix(database.as_str())?;
            let has_never_run_there = self.uncarried.iter().rev().skip(1).any(|scope| scope == earlier);
            let (earlier_table, earlier_field) = split(earlier);
            let likeness = compare_tables(&document.sink, earlier_table, table);
            let is_candidate = likeness != Likeness::Different && earlier_field == field && !has_never_run_there;
            is_candidate.then_some((likeness, place))
        });
        candidates.min_by_key(|(likeness, _)| *likeness)
    }

    /// True if the flow has stored records in the table of `document`, but with another source of positions. A restart
    /// from the start ends that, because it shows that the user expects to read those records again.
    pub fn has_other_field(&self, document: &Document) -> bool {
        let (database, scope) = (place_of_database(document), scope_of(document));
        let (table, field) = split(&scope);
        let unconfirmed = self.left.iter().filter(|place| !self.left_before_reset.contains(place));
        unconfirmed.filter_map(|place| place.strip_prefix(database.as_str())).map(split).any(|earlier| {
            earlier.1 != field && compare_tables(&document.sink, earlier.0, table) != Likeness::Different
        })
    }

    /// Returns the history after the flow is resumed.
    #[must_use]
    pub fn after_resume(self) -> ScopeHistory {
        ScopeHistory { uncarried: Vec::new(), ..self }
    }

    /// Returns the history after a seek or a restart from the start.
    #[must_use]
    pub fn after_reset(self) -> ScopeHistory {
        ScopeHistory { left_before_reset: self.left.clone(), uncarried: Vec::new(), ..self }
    }
}

/// True if the documents write to different tables, files or kinds of sink. Another URL may be only a new password, so it
/// does not count.
pub fn changes_table(old: &Document, new: &Document) -> bool {
    let [from, to] = [old, new].map(table_name);
    compare_databases(&old.sink, &new.sink).0 == Likeness::Different
        || compare_tables(&new.sink, &from, &to) > Likeness::Respelled
}

/// Returns a hash of the document's sink and table, which does not depend on a secret.
pub fn table_hash(document: &Document) -> u32 {
    hash(&(place_of_database(document) + &table_name(document)))
}

/// Returns a hash of the field or topic that the document's positions come from, if the flow stores a position.
pub fn position_hash(document: &Document) -> Option<u32> {
    stores_position(document).then(|| hash(split(&scope_of(document)).1))
}

fn hash(text: &str) -> u32 {
    Rng::from_seed(1).fork(text).next_u64() as u32
}

/// Returns the names of the tables without PostgreSQL's default schema.
fn table_name(document: &Document) -> String {
    joined(document.sink.table_names().map(|name| name.strip_prefix("public.").unwrap_or(name)))
}

fn stores_position(document: &Document) -> bool {
    let store = document.sink.capabilities().position;
    document.has_position() && matches!(store, PositionStore::Fenced | PositionStore::Checkpoint)
}

/// Returns whether the codecs of both documents read positions, and either both or neither of them include a session.
fn has_same_form(old: &Document, new: &Document) -> bool {
    let form = |document: &Document| {
        let position = document.codec.position().filter(|_| !document.source.capabilities().keeps_position);
        position.map(|position| (position.session().is_some(), position.is_cursor()))
    };
    form(old).is_some() && form(old) == form(new)
}

/// Identifies a document's sink and scope without revealing a secret.
fn place(document: &Document) -> String {
    place_of_database(document) + &scope_of(document)
}

/// Returns the part of a [`place`] that precedes the scope.
fn place_of_database(document: &Document) -> String {
    let database = document.sink.database();
    let address = match database.as_ref().map(Database::address) {
        Some(DatabaseAddress::Plain(address)) => address,
        Some(DatabaseAddress::Secret(_)) | None => "",
    };
    format!("{} {address} ", document.sink.kind())
}

/// Returns whether the sinks keep their positions in the same place, and a description of the difference.
fn compare_databases(old: &Sink, new: &Sink) -> (Likeness, String) {
    if old.kind() != new.kind() {
        return (Likeness::Different, format!("the sink changes from {} to {}", old.kind(), new.kind()));
    }
    let unsure = |what: &str| (Likeness::Unsure, format!("the {what} changes, and may lead to another database"));
    match (old.database(), new.database()) {
        (Some(Database::Sqlite(from)), Some(Database::Sqlite(to))) => {
            let (old_path, new_path) = (from.trim_start_matches("./"), to.trim_start_matches("./"));
            let ends_with = |long: &str, short: &str| long.ends_with(&format!("/{short}"));
            let has_parent_step = [old_path, new_path].iter().any(|path| path.split('/').any(|part| part == ".."));
            let has_same_name = old_path.rsplit('/').next() == new_path.rsplit('/').next();
            if old_path == new_path {
                (Likeness::Same, String::new())
            } else if ends_with(old_path, new_path) || ends_with(new_path, old_path) || has_parent_step && has_same_name
            {
                unsure("path")
            } else {
                (Likeness::Different, format!("the file changes from {from} to {to}"))
            }
        }
        (Some(Database::S3(from)), Some(Database::S3(to))) => {
            if from.bucket_and_prefix() != to.bucket_and_prefix() {
                (Likeness::Different, format!("the prefix changes from {} to {}", from.url, to.url))
            } else if from.endpoint != to.endpoint {
                unsure("endpoint")
            } else {
                (Likeness::Same, String::new())
            }
        }
        (from, to) if from == to => (Likeness::Same, String::new()),
        _ => unsure("connection string"),
    }
}

/// Compares the tables of two scopes. Lists with a common table count as different spellings.
fn compare_tables(sink: &Sink, old: &str, new: &str) -> Likeness {
    let pairs = tables_in(old).flat_map(|old| tables_in(new).map(move |new| compare_names(sink, old, new)));
    let closest = pairs.min().unwrap_or(Likeness::Different);
    if old == new { Likeness::Same } else { closest.max(Likeness::Respelled) }
}

fn compare_names(sink: &Sink, old: &str, new: &str) -> Likeness {
    // A name without a schema or a database may mean the table of that name in any of them.
    let (old_name, new_name) = match (old.split_once('.'), new.split_once('.')) {
        (Some((_, name)), None) => (name, new),
        (None, Some((_, name))) => (old, name),
        _ => (old, new),
    };
    match sink {
        _ if old == new => Likeness::Same,
        Sink::Sqlite(_) if old.eq_ignore_ascii_case(new) => Likeness::Respelled,
        Sink::Postgres(_) if old_name == new_name => Likeness::Unsure,
        Sink::MySql(_) if old_name.eq_ignore_ascii_case(new_name) => Likeness::Unsure,
        _ => Likeness::Different,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::{
        PositionEffect::{Kept, MayStartAgain, ResumesEarlier, StartsAgain},
        *,
    };

    fn document(sink: &Value, position: &Value) -> Document {
        let (source, codec) = (json!({ "tcp": { "address": "h:1" } }), json!({ "ndjson": { "position": position } }));
        serde_json::from_value(json!({ "id": "a", "source": source, "codec": codec, "sink": sink })).unwrap()
    }

    fn table(kind: &str, name: &str) -> Value {
        json!({ kind: { "url": { "env": "URL" }, "table": name } })
    }

    /// Returns the effect without and with the request to keep the position.
    fn effects(old: &Document, new: &Document) -> [Option<PositionEffect>; 2] {
        [false, true]
            .map(|keep| PositionChange::between(old, new, &ScopeHistory::default(), keep).map(|change| change.effect))
    }

    #[test]
    fn each_kind_of_sink_change_keeps_or_resets_the_position_as_expected() {
        let sqlite = |path: &str, table: &str| json!({ "sqlite": { "path": path, "table": table } });
        let s3 = |url: &str| json!({ "s3": { "url": url } });
        let http = |url: &str| json!({ "http": { "url": url } });
        let elsewhere = json!({ "postgres": { "url": { "env": "OTHER" }, "table": "t" } });
        for (old, new, expected) in [
            (table("postgres", "t"), table("postgres", "u"), [Some(StartsAgain), Some(Kept)]),
            (table("postgres", "t"), table("postgres", "T"), [Some(StartsAgain), Some(Kept)]),
            (table("postgres", "t"), table("postgres", "public.t"), [Some(MayStartAgain), Some(Kept)]),
            (table("postgres", "a.t"), table("postgres", "b.t"), [Some(StartsAgain), Some(Kept)]),
            (table("postgres", "t"), elsewhere, [Some(MayStartAgain); 2]),
            (table("postgres", "t"), table("mysql", "t"), [Some(StartsAgain); 2]),
            (table("mysql", "db.t"), table("mysql", "T"), [Some(MayStartAgain), Some(Kept)]),
            (sqlite("x.db", "t"), sqlite("./x.db", "T"), [Some(Kept); 2]),
            (sqlite("x.db", "t"), sqlite("y.db", "t"), [Some(StartsAgain); 2]),
            (sqlite("/d/x.db", "t"), sqlite("/d/e/../x.db", "t"), [Some(MayStartAgain); 2]),
            (sqlite("/d/x.db", "t"), sqlite("/d/e/../y.db", "t"), [Some(StartsAgain); 2]),
            (s3("s3://lake/a"), s3("S3://lake/a/"), [None; 2]),
            (s3("s3://lake/a"), s3("s3://lake/b"), [Some(StartsAgain); 2]),
            (http("http://a/"), http("http://b/"), [None; 2]),
            (json!({ "stdout": {} }), table("postgres", "t"), [None; 2]),
        ] {
            let position = json!("/seq");
            assert_eq!(effects(&document(&old, &position), &document(&new, &position)), expected, "{old} to {new}");
        }
    }

    #[test]
    fn a_position_can_be_kept_only_if_the_new_position_field_has_the_same_format() {
        let with = |position: Value| document(&table("postgres", "t"), &position);
        let old = with(json!("/seq"));
        assert_eq!(effects(&old, &with(json!("/id"))), [Some(StartsAgain), Some(Kept)]);
        assert_eq!(effects(&old, &with(json!({ "at": "/seq", "session": "/day" }))), [Some(StartsAgain); 2]);
        assert_eq!(effects(&old, &with(Value::Null)), [Some(StartsAgain); 2]);
        assert_eq!(effects(&with(Value::Null), &old), [None; 2]);
    }

    #[test]
    fn an_update_back_to_an_earlier_table_reports_that_the_flow_will_resume_there() {
        let mut history = ScopeHistory::default();
        let mut step = |from: &str, to: &str, keep: bool| {
            let [old, new] = [from, to].map(|name| document(&table("postgres", name), &json!("/seq")));
            let change = PositionChange::between(&old, &new, &history, keep).unwrap();
            history = history.clone().after(&old, &new, &change, false);
            (change.effect, history.carried.join(", "))
        };
        assert_eq!(step("a", "b", true), (Kept, "a /seq".to_owned()));
        assert_eq!(step("b", "c", true), (Kept, "b /seq, a /seq".to_owned()));
        assert_eq!(step("c", "d", false), (StartsAgain, String::new()));
        assert_eq!(step("d", "c", false), (ResumesEarlier, String::new()));
    }

    /// Predicts the change from the table `typo` to `to`, for a flow that has run in the table `t` before.
    fn after_a_typo(to: &str, keep: bool) -> PositionChange {
        let [first, typo, new] = ["t", "typo", to].map(|name| document(&table("postgres", name), &json!("/seq")));
        let mistake = PositionChange::between(&first, &typo, &ScopeHistory::default(), false).unwrap();
        let history = ScopeHistory::default().after(&first, &typo, &mistake, false);
        PositionChange::between(&typo, &new, &history, keep).unwrap()
    }

    #[test]
    fn an_update_warns_of_a_position_reset_if_the_new_table_may_be_an_alias_of_an_earlier_table() {
        assert_eq!([false, true].map(|keep| after_a_typo("public.t", keep).effect), [MayStartAgain; 2]);
        assert!(after_a_typo("public.t", true).to_string().contains("would skip the records"));
        assert_eq!([false, true].map(|keep| after_a_typo("public.u", keep).effect), [StartsAgain, Kept]);
    }

    #[test]
    fn keeping_the_position_is_offered_only_for_a_new_table_in_the_same_database() {
        assert_eq!(["u", "t", "public.t"].map(|to| after_a_typo(to, false).can_keep), [true, false, false]);
        let [old, new] = ["postgres", "mysql"].map(|kind| document(&table(kind, "t"), &json!("/seq")));
        assert!(!PositionChange::between(&old, &new, &ScopeHistory::default(), false).unwrap().can_keep);
    }
}
