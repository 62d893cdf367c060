use std::cmp::Ordering;

use proptest::prelude::*;
use serde_json::{from_value, json};
use tenure_document::flow::{
    broker_position::{
        MAX_BROKER_POSITION_BYTES,
        kafka::TopicPosition,
        nats::{StreamMessageId, StreamPosition},
    },
    reason::Code,
    spec::{BrokerStart, KafkaSource, MqttSource, NatsSource, OnGap, SourceSettings},
};

use super::{kafka::*, mqtt::*, nats::*};

fn nats() -> NatsSource {
    from_value(json!({ "url": "nats://h", "stream": "S" })).unwrap()
}

fn kafka() -> KafkaSource {
    from_value(json!({ "brokers": "h", "topic": "t" })).unwrap()
}

fn mqtt(topics: &str) -> MqttSource {
    from_value(json!({ "url": "mqtt://h", "topics": topics, "version": "3.1.1" })).unwrap()
}

/// Returns a stream that has received one message per nanosecond since it was created.
fn stream(created: u64, first: u64, last: u64) -> StreamState {
    let id = |sequence| StreamMessageId { sequence, time: created + sequence };
    StreamState { first: id(first), last: id(last), created }
}

fn topic(id: &str, offsets: &[(i64, i64)]) -> TopicState {
    let offsets = (0..).zip(offsets.iter().map(|(from, to)| *from..*to)).collect();
    TopicState { id: Some(id.to_owned()), offsets, epochs: [].into(), unavailable: [].into() }
}

/// Returns a topic with one partition, whose leader has the epoch `current` and reports the end of an earlier epoch.
fn elected(offsets: (i64, i64), current: i32, checked: Option<(i32, i64)>) -> TopicState {
    let checked = checked.map(|(epoch, offset)| EpochEnd { epoch, offset });
    TopicState { epochs: [(0, LeaderEpochs { current, checked })].into(), ..topic("a", &[offsets]) }
}

/// Returns the stored form of a position in one partition.
fn in_epoch(next: i64, epoch: i32, entered: i64) -> String {
    format!(r#"{{"next":{{"0":{next}}},"id":"a","epochs":{{"0":[{epoch},{entered}]}}}}"#)
}

/// Returns the position from which a flow continues, and the count of each loss on the way there.
fn reconciled(stored: &str, state: &TopicState) -> (String, Vec<Option<u64>>) {
    let mut position = TopicPosition::resume(&kafka(), Some(stored), state).unwrap();
    let losses = std::iter::from_fn(|| position.reconcile(&kafka(), state).unwrap());
    let counts = losses.take(9).map(|loss| loss.count).collect();
    (position.to_string(), counts)
}

proptest! {
    /// Each step publishes and deletes messages. A new holder then reads some, and either commits or is killed.
    #[test]
    fn every_message_is_stored_once_or_counted_as_lost(
        steps in prop::collection::vec((0..9_u64, 0..9_u64, 0..9_usize, any::<bool>()), 0..30),
    ) {
        let (mut deleted, mut published) = (0, 0);
        let mut sinks = ["0", "0:0"].map(|position| (position.to_owned(), Vec::new(), 0));
        for (publishes, deletes, reads, commits) in steps.into_iter().chain([(0, 0, usize::MAX, true)]) {
            published += publishes;
            deleted = published.min(deleted + deletes);
            let [mut of_nats, mut of_kafka] = sinks.clone();

            let mut at = StreamPosition::resume(&nats(), Some(&of_nats.0), &stream(0, deleted + 1, published)).unwrap();
            let delivered = at.start_sequence().max(deleted + 1)..=published;
            of_nats.2 += at.skip(&nats(), deleted, deleted + 1).unwrap().map_or(0, |loss| loss.count.unwrap());
            let is_new = |&sequence: &u64| at.read(&nats(), StreamMessageId { sequence, time: sequence }).unwrap();
            of_nats.1.extend(delivered.filter(is_new).take(reads));
            of_nats.0 = at.to_string();

            let state = topic("a", &[(deleted as i64, published as i64)]);
            let mut at = TopicPosition::resume(&kafka(), Some(&of_kafka.0), &state).unwrap();
            of_kafka.2 += at.reconcile(&kafka(), &state).unwrap().map_or(0, |loss| loss.count.unwrap());
            let delivered = at.next[&0] as u64 + 1..=published;
            of_kafka.1.extend(delivered.filter(|next| at.advance(0, *next as i64)).take(reads));
            of_kafka.0 = at.to_string();

            if commits {
                sinks = [of_nats, of_kafka];
            }
        }
        prop_assert_eq!(&sinks[0].1, &sinks[1].1);
        for (_, rows, lost) in sinks {
            prop_assert!(rows.is_sorted_by(|a, b| a < b));
            prop_assert_eq!(rows.len() as u64 + lost, published);
        }
    }
}

#[test]
fn a_recreated_nats_stream_is_detected_regardless_of_its_length() {
    for stored in ["[10,10]", "[10,10,20]"] {
        for last in [5, 500] {
            let error = StreamPosition::resume(&nats(), Some(stored), &stream(1_000, 1, last)).unwrap_err();
            assert_eq!(error.code, Code::PositionLost);
        }
        StreamPosition::resume(&nats(), Some(stored), &StreamState { created: 1_000, ..stream(0, 1, 50) }).unwrap();
        let mut position = StreamPosition::parse(stored).unwrap();
        let replaced = position.read(&nats(), StreamMessageId { sequence: position.start_sequence(), time: 99 });
        assert_eq!(replaced.unwrap_err().code, Code::PositionLost);
    }
}

#[test]
fn messages_that_a_lagging_replica_delivers_again_are_skipped() {
    for (stored, first_new) in [("10", 11), ("[10,10]", 11), ("[10,10,12]", 13)] {
        let mut position = StreamPosition::parse(stored).unwrap();
        assert_eq!(position.skip(&nats(), 3, 1), Ok(None));
        for sequence in 4..first_new {
            assert_eq!(position.read(&nats(), StreamMessageId { sequence, time: sequence }), Ok(false));
        }
        assert_eq!(position.to_string(), stored);
        assert_eq!(position.read(&nats(), StreamMessageId { sequence: first_new, time: first_new }), Ok(true));
    }
}

#[test]
fn a_replica_is_stalled_only_if_it_is_behind_and_makes_no_progress() {
    let stalls = |heartbeats: [u64; 3]| {
        let mut progress = ReplicaProgress::new(100);
        heartbeats.map(|passed| progress.is_stalled_at(passed))
    };
    assert_eq!(stalls([10, 20, 20]), [false, false, true]);
    assert_eq!(stalls([10, 100, 100]), [false; 3]);
    assert_eq!(stalls([120, 120, 120]), [false; 3]);
}

#[test]
fn skipped_nats_messages_count_as_lost_only_if_the_stream_no_longer_has_them() {
    let filtered = NatsSource { subject: Some("a".into()), ..nats() };
    let mut position = StreamPosition::parse("[10,7]").unwrap();
    assert_eq!(position.skip(&filtered, 20, 11), Ok(None));
    assert!(position.skip(&NatsSource { on_gap: OnGap::Stop, ..nats() }, 30, 25).is_err());
    assert_eq!(position.to_string(), "[10,7,20]");
    let loss = position.skip(&filtered, 30, 25).unwrap().unwrap();
    assert!(loss.count.is_none() && loss.detail.contains("21 to 24"), "{loss:?}");
}

#[test]
fn a_new_kafka_partition_is_read_from_its_start() {
    let source = KafkaSource { start: BrokerStart::Latest, ..kafka() };
    let stored = TopicPosition::resume(&source, None, &topic("a", &[(2, 9)])).unwrap().to_string();
    assert_eq!(stored, r#"{"next":{"0":9},"id":"a"}"#);
    let grown = topic("a", &[(2, 10), (0, 4)]);
    let position = TopicPosition::resume(&source, Some(&stored), &grown).unwrap();
    assert_eq!((position.next[&1], position.lag(&grown)), (0, 5));
    assert_eq!(position.check_rejected(&source, 0, &topic("a", &[(0, 3)])).unwrap_err().code, Code::PositionLost);
    assert_eq!(position.check_rejected(&source, 0, &topic("a", &[(10, 30)])), Ok(()));
    let error = TopicPosition::resume(&source, Some(&stored), &topic("b", &[(0, 99)])).unwrap_err();
    assert_eq!(error.code, Code::PositionLost);
}

#[test]
fn a_truncated_partition_is_read_again_from_the_point_of_divergence() {
    for (end, checked, common) in [
        (250, (3, 70), 70),
        // The new log is still shorter than the position.
        (70, (3, 70), 70),
        // The new leader has missed all of epoch 3, and perhaps the end of epoch 2.
        (250, (2, 50), 50),
        (250, (2, 20), 20),
        // The new leader has messages from epoch 2 that the former leader never had.
        (250, (2, 55), 50),
        (250, (2, 200), 50),
    ] {
        let found = reconciled(&in_epoch(100, 3, 50), &elected((0, end), 4, Some(checked)));
        assert_eq!(found, (in_epoch(common, 4, common), vec![None]), "{checked:?}");
    }
    let also_deleted = reconciled(&in_epoch(100, 3, 50), &elected((60, 250), 4, Some((2, 65))));
    assert_eq!(also_deleted, (in_epoch(60, 4, 60), vec![None, Some(10)]));
}

#[test]
fn a_truncated_partition_stops_the_flow_if_on_gap_is_set_to_stop() {
    let (source, state) = (KafkaSource { on_gap: OnGap::Stop, ..kafka() }, elected((0, 70), 4, Some((3, 70))));
    let mut position = TopicPosition::parse(&in_epoch(100, 3, 50)).unwrap();
    assert_eq!(position.check_rejected(&source, 0, &state), Ok(()));
    let error = position.reconcile(&source, &state).unwrap_err();
    assert!(error.code == Code::PositionLost && error.detail.contains("70 to 99 of partition 0"), "{error:?}");
    assert_eq!(position.to_string(), in_epoch(100, 3, 50));
}

#[test]
fn a_kafka_leader_election_without_truncation_is_not_reported_as_data_loss() {
    for (entered, state) in [
        (50, elected((0, 250), 4, Some((3, 100)))),
        (50, elected((0, 250), 4, Some((3, 180)))),
        // No message was written in epoch 3, so the leader does not know it.
        (100, elected((0, 250), 4, Some((1, 100)))),
        (50, elected((0, 250), 4, None)),
        (50, topic("a", &[(0, 250)])),
    ] {
        let stored = in_epoch(100, 3, entered);
        assert_eq!(reconciled(&stored, &state), (stored, vec![]), "{state:?}");
    }
    let position = TopicPosition::parse(&in_epoch(100, 3, 50)).unwrap();
    assert_eq!([-1, 3, 4].map(|current| position.epoch_to_check(0, current)), [None, None, Some(3)]);
}

#[test]
fn a_kafka_position_without_an_epoch_gets_the_current_leader_epoch() {
    let state = elected((0, 100), 4, None);
    for stored in ["latest", "0:100", r#"{"next":{"0":100},"id":"a"}"#] {
        assert_eq!(reconciled(stored, &state), (in_epoch(100, 4, 100), vec![]), "{stored}");
    }
    assert_eq!(reconciled("0:101", &state).0, r#"{"next":{"0":101},"id":"a"}"#);
    let after_retention = reconciled(&in_epoch(10, 3, 0), &elected((80, 100), 4, Some((3, 80))));
    assert_eq!(after_retention, (in_epoch(80, 4, 80), vec![Some(70)]));
}

#[test]
fn a_kafka_position_records_the_leader_epoch_of_the_last_batch() {
    let mut position = TopicPosition::parse(&in_epoch(10, 4, 10)).unwrap();
    let mut read = |epoch, last| {
        position.enter_batch(0, epoch, last);
        position.advance(0, last + 1);
        position.to_string()
    };
    assert_eq!(read(1, 9), in_epoch(10, 4, 10));
    assert_eq!(read(2, 19), in_epoch(20, 2, 10));
    assert_eq!(read(2, 29), in_epoch(30, 2, 10));
    assert_eq!(read(4, 30), in_epoch(31, 4, 30));
    assert_eq!(read(-1, 39), r#"{"next":{"0":40},"id":"a"}"#);
}

#[test]
fn a_kafka_position_omits_the_leader_epochs_if_it_would_be_too_long() {
    const OFFSET: i64 = 1_000_000_000_000;
    for (count, has_epochs) in [(1_200, true), (2_000, false)] {
        let state = topic("a", &vec![(OFFSET, OFFSET); count]);
        let mut position = TopicPosition::resume(&kafka(), None, &state).unwrap();
        state.offsets.keys().for_each(|partition| position.enter_batch(*partition, 1_000, OFFSET));
        let text = position.to_string();
        assert!(text.len() <= MAX_BROKER_POSITION_BYTES);
        assert_eq!((text.contains("epochs"), TopicPosition::parse(&text).unwrap().next), (has_epochs, position.next));
    }
}

#[test]
fn the_share_setting_divides_the_partitions_of_a_topic_among_flows() {
    let of =
        |share: &str, count| partitions(&KafkaSource { share: share.to_owned().try_into().ok(), ..kafka() }, count);
    assert_eq!([of("1/2", 5), of("2/2", 5)], [Ok(vec![0, 2, 4]), Ok(vec![1, 3])]);
    assert!(of("4/4", 3).unwrap_err().detail.contains("fewer shares"));
    assert!(of("1/1", i32::MAX).unwrap_err().detail.contains("split the topic"));
}

#[test]
fn a_seek_on_a_broker_source_is_classified_as_forward_backward_or_invalid() {
    let seek = |position| kafka().check_position(position, Some(r#"{"next":{"0":5,"1":5}}"#));
    let directions = ["0:1, 1=5", "LATEST", "0:1,1:9"].map(|position| seek(position).unwrap());
    assert_eq!(directions, [Some(Ordering::Less), Some(Ordering::Greater), None]);
    assert!(seek("0:1").unwrap_err().to_string().contains("partition 1"));
    assert!(seek("7").is_err() && seek("0:-1,1:1").is_err());
    assert_eq!(nats().check_position("9", Some("[10,7]")), Ok(Some(Ordering::Less)));
    assert!(nats().check_position("-1", None).is_err() && mqtt("a").check_position("1", None).is_err());
}

#[test]
fn a_seek_removes_the_leader_epochs_from_the_requested_kafka_position() {
    let edited = r#"{"next":{"0":900},"id":"a","epochs":{"0":[3,50]}}"#;
    assert_eq!(kafka().requested_position(edited), r#"{"next":{"0":900},"id":"a"}"#);
    for position in ["0:1, 1=5", "latest", r#"{ "next": {"0": 5} }"#] {
        assert_eq!(kafka().requested_position(position), position);
    }
}

#[test]
fn an_mqtt_flow_fails_to_resume_if_the_broker_has_lost_its_session() {
    let resume = |id, stored, is_present| MqttSubscription::resume(&mqtt("a"), id, stored, is_present);
    let stored = resume("c", None, false).unwrap().position();
    assert!(resume("c", Some(&stored), true).is_ok() && resume("c", Some(NO_SESSION), false).is_ok());
    assert!(resume("c", Some(&stored), false).unwrap_err().detail.contains("no longer has the session"));
    assert!(resume("d", Some(&stored), true).unwrap_err().detail.contains("client ID has changed"));
}

#[test]
fn a_restarted_mqtt_flow_skips_retained_messages_that_it_already_received() {
    let resume = |topics, stored: &str| MqttSubscription::resume(&mqtt(topics), "c", Some(stored), true).unwrap();
    let mut first = resume("a/+", NO_SESSION);
    assert!(resume("a/+", &first.position()).wants("a/1", true));
    first.end_retained();
    let second = resume("a/+, $share/g/b/#", &first.position());
    let messages = [("a/1", true), ("a/1", false), ("b", true)];
    assert_eq!(messages.map(|(topic, is_retained)| second.wants(topic, is_retained)), [false, true, true]);
    assert!(!resume("a/+", &first.position()).wants("rewritten", true));

    let mut prefixed = resume("$aws/things/#", NO_SESSION);
    prefixed.end_retained();
    assert!(resume("$aws/things/#, b", &prefixed.position()).wants("b", true));
}

/// Returns the subscription of a flow whose filters have changed.
fn resubscribed(before: &str, after: &str) -> MqttSubscription {
    let stored = MqttSubscription::resume(&mqtt(before), "c", None, false).unwrap().position();
    MqttSubscription::resume(&mqtt(after), "c", Some(&stored), true).unwrap()
}

#[test]
fn an_mqtt_message_is_discarded_if_its_topic_was_removed_from_the_flow() {
    for (before, after, topic, is_wanted) in [
        ("a/+", "a/+", "rewritten/1", true),
        ("a/+, b/+", "a/+", "rewritten/1", true),
        ("a/+, b/+", "a/+", "b/1", false),
        ("a/+", "a/#", "a/1", true),
        ("#", "api/v1.0/#", "api/v1/0/meter", true),
        ("#", "api/v1.0/#", "api/v2/0/meter", false),
        ("a/+", "$exclusive/a/+", "a/1", true),
        ("$exclusive/b/+", "a/+", "rewritten/1", true),
        ("$share/g/b/+", "$queue/a/+", "b/1", false),
    ] {
        assert_eq!(resubscribed(before, after).wants(topic, false), is_wanted, "{topic}: {before} to {after}");
    }
}

#[test]
fn a_new_flow_ignores_unrelated_topics_of_an_existing_mqtt_session() {
    let first = MqttSubscription::resume(&mqtt("api/v1.0/#"), "c", None, true).unwrap();
    let second = MqttSubscription::resume(&mqtt("api/v1.0/#"), "c", Some(&first.position()), true).unwrap();
    for subscription in [first, second] {
        assert_eq!(["api/v1/0/meter", "other/1"].map(|topic| subscription.wants(topic, false)), [true, false]);
    }
}

#[test]
fn queued_mqtt_messages_are_discarded_after_the_flow_unsubscribes_from_their_topic() {
    let mut subscription = resubscribed("#", "a/+");
    subscription.end_queue();
    assert!(!subscription.wants("b", false) && !subscription.awaits_end_of_queue());
    subscription.unsubscribed();
    assert!(!subscription.wants("b", false) && subscription.awaits_end_of_queue());
    subscription.end_queue();
    assert!(subscription.wants("b", false) && !subscription.awaits_end_of_queue());
}
