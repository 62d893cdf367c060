use std::sync::Arc;

use proptest::prelude::*;
use serde_json::json;
use tenure_document::id::{CatalogName, Revision};

use super::*;
use crate::{
    catalog::{Catalog, Listing, Owner, Survey},
    cluster_state::Stored,
};

fn owner() -> Owner {
    Owner { catalog: CatalogName::new("c").unwrap(), created: Revision(1) }
}

/// Returns a document whose list has one item for each character of `items`.
fn row(items: &str) -> Document {
    let flow = json!({
        "id": "a", "params": { "s": Vec::from_iter(items.chars()) }, "source": { "tcp": { "address": "h:1" } },
        "codec": { "lines": {} }, "sink": { "stdout": {} },
    });
    serde_json::from_value(flow).unwrap()
}

fn items_of(document: &Document) -> String {
    document.params["s"].items().unwrap().iter().map(ToString::to_string).collect()
}

#[derive(Default)]
struct Flows(ClusterState);

impl Flows {
    fn survey(&self, row: Result<Document, BadRow>, max: Option<u32>) -> Survey {
        let mut listing =
            Listing { split: max.map(|max| ListSplit { param: "s".to_owned(), max }), ..Listing::default() };
        listing.add(row);
        Survey::of(listing, &owner(), true, &self.0)
    }

    fn put(&mut self, document: &Document, forget: bool) {
        let flow = Flow { owner: Some(owner()), forget, ..Flow::new(document.clone()) };
        self.0.flows.insert(document.id.clone(), Stored::fresh(Arc::new(flow), Revision(1)));
    }

    /// Makes all changes for a list, and describes them.
    fn settle(&mut self, items: &str, max: u32) -> String {
        let survey = self.survey(Ok(row(items)), Some(max));
        survey.documents().for_each(|document| self.put(document, false));
        let mut sync = self.0.syncs.remove(&owner().catalog).map(|sync| sync.value).unwrap_or_default();
        retire(&mut sync, &survey.missing, true, &self.0);
        self.0.syncs.insert(owner().catalog, Stored::fresh(sync, Revision(1)));
        self.0.flows.retain(|id, _| !survey.missing.contains(id));
        let written = survey.documents().map(|document| format!("{}={}", document.id, items_of(document)));
        Vec::from_iter(written.chain(survey.missing.iter().map(|id| format!("-{id}")))).join(" ")
    }

    fn subscribed(&self) -> Vec<char> {
        let all: String = self.0.flows.values().map(|flow| items_of(&flow.value.document)).collect();
        let mut all = Vec::from_iter(all.chars());
        all.sort_unstable();
        all
    }
}

#[test]
fn a_change_of_the_list_affects_only_the_flow_that_has_the_item() {
    let mut flows = Flows::default();
    for (items, max, expected) in [
        ("bcdef", 2, "a=bc a.part2=de a.part3=f"),
        ("abcdef", 2, "a.part3=fa"),
        ("fedcbaa", 2, ""),
        ("gabcdef", 2, "a.part4=g"),
        ("gacdef", 2, "a=c"),
        ("gacf", 2, "-a.part2"),
        ("gacf", 9, ""),
        ("gacfh", 2, "a=ch"),
        ("gacfh", 1, "a.part5=a a.part6=h a=c a.part3=f"),
        ("", 1, "-a -a.part3 -a.part4 -a.part5 -a.part6"),
    ] {
        assert_eq!(flows.settle(items, max), expected, "{items} with at most {max}");
    }
}

#[test]
fn a_new_flow_does_not_get_the_id_of_a_removed_one() {
    let mut flows = Flows::default();
    for (items, expected) in [
        ("abc", "a=ab a.part2=c"),
        ("ad", "a=ad -a.part2"),
        ("adb", "a.part3=b"),
        ("b", "-a"),
        ("bef", "a.part4=f a.part3=be"),
        ("", "-a.part3 -a.part4"),
        ("ghi", "a=gh a.part5=i"),
    ] {
        assert_eq!(flows.settle(items, 2), expected, "{items}");
    }
}

#[test]
fn without_split_only_the_former_parts_of_a_row_retire_their_numbers() {
    let (mut flows, mut sync) = (Flows::default(), CatalogSync::default());
    flows.put(&row("a"), false);
    retire(&mut sync, &["a.part3", "b.part9", "a.part4294967295"].map(|id| FlowId::new(id).unwrap()), false, &flows.0);
    assert_eq!(sync.retired_part, Some(3));
}

#[test]
fn a_bad_row_keeps_all_of_its_flows() {
    let mut flows = Flows::default();
    flows.settle("abc", 1);
    let misspelt = BadRow { flow: None, why: String::new(), invalid_id: Some("a".to_owned()) };
    for bad in [BadRow::of(row("").id, String::new()), misspelt] {
        let survey = flows.survey(Err(bad), Some(1));
        assert_eq!((survey.missing.len(), survey.documents().count(), survey.bad.len()), (0, 0, 1));
    }
}

#[test]
fn an_item_does_not_move_to_a_flow_that_is_being_removed() {
    let mut flows = Flows::default();
    flows.put(&row("ab"), false);
    flows.put(&Document { id: FlowId::new("a.part2").unwrap(), ..row("b") }, true);
    assert_eq!(flows.settle("ab", 1), "a.part3=b a=a");
}

#[test]
fn without_split_the_later_flows_are_kept_until_the_first_has_their_items() {
    let mut flows = Flows::default();
    flows.settle("ab", 1);
    let survey = flows.survey(Ok(row("ab")), None);
    assert!(matches!(&survey.missing[..], [part] if survey.awaits_first_part(part)));
    flows.put(&row("ab"), false);
    let survey = flows.survey(Ok(row("ab")), None);
    assert!(matches!(&survey.missing[..], [part] if !survey.awaits_first_part(part)));
}

#[test]
fn a_row_gets_no_new_flows_while_one_of_its_flows_was_applied_by_hand() {
    for (id, items) in [("a", "abc"), ("a.part2", "abc"), ("a.part2", "x")] {
        let (mut flows, id) = (Flows::default(), FlowId::new(id).unwrap());
        if items == "x" {
            // The conflict is then with a flow that gets no item, and the first flow would lose two.
            flows.put(&row("abc"), false);
            let document = json!({ "catalog": "c", "from": { "file": { "path": "f" } }, "flow": {} });
            let catalog = Catalog::new(serde_json::from_value(document).unwrap(), None);
            flows.0.catalogs.insert(owner().catalog, Stored::fresh(Arc::new(catalog), owner().created));
        }
        let by_hand = Flow::new(Document { id: id.clone(), ..row(items) });
        flows.0.flows.insert(id.clone(), Stored::fresh(Arc::new(by_hand), Revision(1)));
        let mut listing = Listing { split: Some(ListSplit { param: "s".to_owned(), max: 1 }), ..Listing::default() };
        listing.add(Ok(row("abc")));
        assert_eq!(Survey::of(listing.clone(), &owner(), true, &flows.0).new.len(), 2, "with `adopt`");
        let survey = Survey::of(listing, &owner(), false, &flows.0);
        assert_eq!(survey.documents().count(), 0, "{id} with {items}");
        assert!(matches!(&survey.bad[..], [bad] if bad.flow.as_ref() == Some(&id)), "{:?}", survey.bad);
    }
}

#[test]
fn a_flow_that_cannot_be_written_holds_the_changes_and_removals_of_its_row() {
    let mut flows = Flows::default();
    flows.settle("abcde", 2);
    for (max, rejected) in [(Some(1), "a.part4"), (None, "a")] {
        let mut survey = flows.survey(Ok(row("abcd")), max);
        assert!(!survey.changed.is_empty() && !survey.missing.is_empty());
        assert!(!survey.missing.iter().any(|id| survey.is_held(id)));
        survey.reject_row(BadRow::of(FlowId::new(rejected).unwrap(), String::new()));
        assert!(survey.changed.is_empty() && survey.missing.iter().all(|id| survey.is_held(id)), "{rejected}");
        assert!(!survey.is_held(&FlowId::new("b").unwrap()));
    }
}

proptest! {
    /// Like the reconciler, each round creates flows before it changes or removes any. It may stop at any point, and
    /// any change or removal may be held back.
    #[test]
    fn a_listed_item_never_loses_its_flow_and_ends_up_on_exactly_one(
        rounds in prop::collection::vec(("[a-l]{0,16}", 1..5u32, 0..16usize, any::<u32>()), 1..10),
    ) {
        let mut flows = Flows::default();
        for (items, max, creations, held) in &rounds {
            let survey = flows.survey(Ok(row(items)), Some(*max));
            let kept = Vec::from_iter(flows.subscribed().into_iter().filter(|item| items.contains(*item)));
            survey.new.values().take(*creations).for_each(|document| flows.put(document, false));
            let ids = survey.changed.keys().chain(&survey.missing).filter(|_| survey.new.len() <= *creations);
            for (id, _) in ids.zip(0..).filter(|(_, bit)| held.rotate_right(*bit) & 1 == 0) {
                match survey.changed.get(id) {
                    Some(document) => flows.put(document, false),
                    None => drop(flows.0.flows.remove(id)),
                }
                prop_assert!(kept.iter().all(|item| flows.subscribed().contains(item)));
            }
        }
        let (items, max, ..) = rounds.last().unwrap();
        flows.settle(items, *max);
        prop_assert_eq!(flows.subscribed(), Vec::from_iter(BTreeSet::from_iter(items.chars())));
        prop_assert!(flows.0.flows.values().all(|flow| items_of(&flow.value.document).len() <= *max as usize));
        prop_assert_eq!(flows.settle(items, *max), "");
        let written = flows.settle(&format!("z{items}"), *max);
        prop_assert!(written.ends_with('z') && !written.contains(' '), "{}", written);
    }
}
