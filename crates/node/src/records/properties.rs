//! Property tests for keys and records: they survive a round trip, and a truncated record is rejected.

use std::fmt::Debug;

use proptest::{
    collection::{btree_map, vec},
    option,
    prelude::*,
    sample::{Index, select},
};
use serde::{Serialize, de::DeserializeOwned};
use tenure_control::store_entry::{
    Assignment, Cordon, Desired, FencedBefore, Flow, FormerDocument, InboxOrder, Node, Outcome, Past, Phase, Purpose,
    StopRecord, Why,
};
use tenure_document::{
    id::{FlowId, NodeName, Revision, SessionId},
    token::{Holder, Token},
};

use super::document_properties::any_document;
use super::{KeyKind, decode, encode, keys};

fn a_flow_id() -> impl Strategy<Value = FlowId> {
    prop_oneof!["[a-z0-9][a-z0-9._-]{0,4}", "[a-z0-9][a-z0-9._-]{0,127}"].prop_map(|id| FlowId::new(&id).unwrap())
}

fn a_node_name() -> impl Strategy<Value = NodeName> {
    prop_oneof!["[a-z0-9][a-z0-9._-]{0,4}", "[a-z0-9][a-z0-9._-]{0,62}"].prop_map(|name| NodeName::new(&name).unwrap())
}

fn a_token() -> impl Strategy<Value = Token> {
    (any::<u64>(), any::<u64>(), any::<u32>()).prop_map(|(lineage, epoch, attempt)| Token { lineage, epoch, attempt })
}

fn a_why() -> impl Strategy<Value = Why> {
    prop_oneof![
        select(vec![Why::New, Why::Resumed, Why::Released, Why::Requested, Why::Close]),
        (a_node_name(), any::<[bool; 2]>()).prop_map(|(node, [timed_out, has_died])| Why::HolderGone {
            node,
            timed_out,
            has_died
        }),
        a_node_name().prop_map(|node| Why::Draining { node }),
        (a_node_name(), proptest::option::of(a_node_name())).prop_map(|(node, busy)| Why::Balance { node, busy }),
        a_node_name().prop_map(|node| Why::Requirement { node }),
    ]
}

fn a_phase() -> impl Strategy<Value = Phase> {
    prop_oneof![
        select(vec![Phase::Held, Phase::Stopping, Phase::Released]),
        (a_node_name(), any::<u64>(), a_why()).prop_map(|(to, session, why)| Phase::Leaving {
            to,
            to_session: SessionId(session),
            why
        }),
    ]
}

prop_compose! {
    fn an_assignment()(
        node in a_node_name(), session in any::<u64>(), token in a_token(), phase in a_phase(), why in a_why(),
        (generation, before, alone, close) in (any::<u64>(), any::<u64>(), any::<bool>(), any::<bool>()),
        past in vec((any::<u64>(), a_node_name(), a_why()), 0..4),
    ) -> Assignment {
        Assignment {
            node, token, phase, why,
            session: SessionId(session),
            purpose: if close { Purpose::Close } else { Purpose::Run },
            generation: Revision(generation),
            fenced_before: FencedBefore { before: Revision(before), alone },
            last_commit: None,
            unread_since: alone.then_some(before as i64),
            connections: None,
            left_backlog: None,
            past: past.into_iter().map(|(epoch, node, why)| Past { epoch, node, why }).collect(),
        }
    }
}

prop_compose! {
    fn a_flow()(
        document in any_document(), desired in select(vec![Desired::Run, Desired::Suspended, Desired::Terminated]),
        (origin, restarts, forget, force) in (any::<u64>(), any::<u64>(), any::<bool>(), any::<bool>()),
        requested_node in option::of(a_node_name()), former_documents in vec((any_document(), any::<u64>()), 0..3),
        seek in option::of("\\PC{1,12}"), replay in option::of(a_token()),
    ) -> Flow {
        let form = |(document, until)| FormerDocument { document: From::from(document), until: Revision(until) };
        let former_documents = former_documents.into_iter().map(form).collect();
        let (seek, replay) = (seek.map(Into::into), replay.map(Box::new));
        Flow { desired, origin, restarts, seek, replay, requested_node, forget, force, former_documents, ..Flow::new(document) }
    }
}

prop_compose! {
    fn a_node()(
        holder in any::<u128>(), texts in vec("\\PC{0,12}", 4), peer in option::of("\\PC{0,12}"),
        labels in btree_map("\\PC{0,4}", "\\PC{0,4}", 0..3), capacity in option::of(any::<u64>()),
        (runs_flows, leaving, suspected, lease) in (any::<bool>(), any::<bool>(), any::<bool>(), any::<u64>()),
    ) -> Node {
        let [boot, home, api, version] = <[String; 4]>::try_from(texts).unwrap();
        Node { holder: Holder(holder), boot, data_dir_id: home, api, peer, runs_flows, labels, capacity, leaving, suspected, version, lease, self_check: None, features: tenure_document::features::Features::ALL }
    }
}

/// Checks that a record survives a round trip, and that truncated bytes or another format version are rejected.
fn survives<T>(record: &T, cut: Index) -> Result<(), TestCaseError>
where
    T: Serialize + DeserializeOwned + PartialEq + Debug,
{
    let bytes = encode(record);
    let read = decode::<T>(&bytes);
    prop_assert_eq!(read.as_ref(), Ok(record));
    prop_assert!(decode::<T>(&bytes[..cut.index(bytes.len())]).is_err());
    prop_assert!(decode::<T>(&[&b"2"[..], &bytes[1..]].concat()).is_err());
    prop_assert!(decode::<T>(&[&bytes[..], b"x"].concat()).is_err());
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn different_records_never_share_a_store_key(ids in vec(a_flow_id(), 2), names in vec(a_node_name(), 2)) {
        let mut all = vec![(keys::LEADERSHIP.into(), KeyKind::Leadership), (keys::CLUSTER.into(), KeyKind::Cluster)];
        for id in &ids {
            all.push((keys::flow(id), KeyKind::Flow(id.clone())));
            all.push((keys::assignment(id), KeyKind::Assignment(id.clone())));
            all.push((keys::stop_record(id), KeyKind::StopRecord(id.clone())));
            all.extend(names.iter().map(|name| (keys::order(name, id), KeyKind::Order(name.clone(), id.clone()))));
        }
        for name in &names {
            all.push((keys::node(name), KeyKind::Node(name.clone())));
            all.push((keys::cordon(name), KeyKind::Cordon(name.clone())));
        }
        for (key, kind) in &all {
            let read = keys::parse(key);
            prop_assert_eq!(read.as_ref(), Some(kind));
            prop_assert!(key.len() <= tenure_store::MAX_KEY_BYTES);
            prop_assert!(all.iter().all(|(other, what)| (other == key) == (what == kind)));
        }
    }

    #[test]
    fn the_inbox_key_prefix_of_a_node_never_matches_the_keys_of_another_node(names in vec(a_node_name(), 2), id in a_flow_id()) {
        let is_in_inbox = keys::order(&names[0], &id).starts_with(keys::inbox(&names[1]).as_ref());
        prop_assert_eq!(is_in_inbox, names[0] == names[1]);
    }

    #[test]
    fn any_text_that_parses_as_a_key_formats_back_to_the_same_text(text in "(flow|node|cordon|assign|verdict|inbox|office|cluster)?/?\\PC{0,20}") {
        let Some(kind) = keys::parse(&text) else { return Ok(()) };
        let again = match kind {
            KeyKind::Flow(id) => keys::flow(&id),
            KeyKind::Node(name) => keys::node(&name),
            KeyKind::Cordon(name) => keys::cordon(&name),
            KeyKind::Assignment(id) => keys::assignment(&id),
            KeyKind::StopRecord(id) => keys::stop_record(&id),
            KeyKind::Order(node, id) => keys::order(&node, &id),
            KeyKind::Leadership => keys::LEADERSHIP.into(),
            KeyKind::Cluster => keys::CLUSTER.into(),
            KeyKind::Catalog(name) => keys::catalog(&name),
            KeyKind::Sync(name) => keys::sync(&name),
            KeyKind::Sealing => keys::SEALING.into(),
            KeyKind::Holds => keys::HOLDS.into(),
KeyKind::Revocations => keys::REVOCATIONS.into(),
            KeyKind::Gateway(name) => keys::gateway(&name),
        };
        prop_assert_eq!(again.as_ref(), text);
    }

    #[test]
    fn every_kind_of_record_can_be_decoded_unless_it_is_truncated(
        flow in a_flow(), node in a_node(), assignment in an_assignment(), token in a_token(), cut in any::<Index>(),
        (generation, forced) in (any::<u64>(), any::<bool>()),
    ) {
        survives(&flow, cut)?;
        survives(&node, cut)?;
        survives(&assignment, cut)?;
        survives(&Cordon::Draining, cut)?;
        survives(&StopRecord { outcome: Outcome::Suspended, generation: Revision(generation), token, forced }, cut)?;
        survives(&InboxOrder { assignment, flow }, cut)?;
    }
}
