use std::ops::Range;

use super::*;

const AFTER: Duration = Duration::from_secs(60);

/// Runs a coordinator once a second. `problems` returns the flows that have each reason in a given second, and a new
/// coordinator starts in the seconds of `failovers`. Returns the second, the number and the count of each message.
fn messages(seconds: u64, failovers: &[u64], problems: impl Fn(u64) -> Vec<(Range<u32>, Code)>) -> Vec<String> {
    let (mut watch, mut incidents, mut sent) = (IncidentWatch::new(AFTER, Moment(0)), Incidents::default(), Vec::new());
    for second in 0..seconds {
        let now = Moment(second * 1000);
        if failovers.contains(&second) {
            watch = IncidentWatch::new(AFTER, now);
            incidents = serde_json::from_str(&serde_json::to_string(&incidents).unwrap()).unwrap();
        }
        let mut open = OpenProblems::new();
        for (flows, code) in problems(second) {
            let topic =
                if code.class() == CodeClass::Data { IncidentTopic::Warning(code) } else { IncidentTopic::Outage };
            open.extend(flows.map(|it| ((topic, FlowId::new(&format!("f{it}")).unwrap()), Reason::new(code, "why"))));
        }
        watch.step(now, &open, &mut incidents);
        let line = |it: IncidentMessage| {
            format!("{second}: {}{} of {}", if it.is_recovery { "end " } else { "" }, it.incident, it.count)
        };
        sent.extend(incidents.unsent.drain(..).map(line));
    }
    sent
}

#[test]
fn an_outage_that_reaches_a_thousand_flows_gradually_is_one_incident_whatever_the_coordinator() {
    let outage = |second: u64| {
        let (reached, code) =
            ((second as u32 * 10).min(1000), if second < 20 { Code::SourceClosed } else { Code::SourceUnreachable });
        if second < 300 { vec![(0..reached, code), (0..reached / 2, Code::Paced)] } else { Vec::new() }
    };
    assert_eq!(messages(340, &[], outage), ["61: 1 of 310", "329: end 1 of 1000"]);
    assert_eq!(messages(340, &[70, 200, 290], outage), ["61: 1 of 310", "329: end 1 of 1000"]);
}

#[test]
fn a_short_problem_is_not_reported_and_a_flapping_one_is_reported_once() {
    let when = |is_down: bool| Vec::from_iter(is_down.then_some((0..1, Code::SourceClosed)));
    assert_eq!(messages(400, &[], |second| when(second % 100 < 50)), [""; 0]);
    assert_eq!(messages(400, &[], |second| when(second % 10 < 3)), ["60: 1 of 1"]);
}

#[test]
fn an_open_incident_does_not_hide_another_flow_or_another_kind_of_problem() {
    let problems = |second| {
        let all = [(0..500, 0..1, Code::Quiet), (200..300, 1..2, Code::Quiet), (100..500, 0..1, Code::RecordsMissing)];
        all.into_iter().filter(|(when, ..)| when.contains(&second)).map(|(_, flows, code)| (flows, code)).collect()
    };
    assert_eq!(messages(400, &[], problems), ["60: 1 of 1", "160: 2 of 1", "260: 3 of 1", "329: end 3 of 1"]);
}

#[test]
fn the_incidents_of_any_number_of_flows_fit_into_one_store_entry() {
    let (mut incidents, reason) = (Incidents::default(), Reason::new(Code::Quiet, "\u{1f4a5}".repeat(1000)));
    for incident in 0..200 {
        let flows = Vec::from_iter((0..300).map(|flow| FlowId::new(&format!("{incident:060}.{flow:060}")).unwrap()));
        incidents.begin(IncidentTopic::Outage, flows.iter().map(|flow| (flow, &reason)).collect());
        incidents.limit_size();
    }
    assert!(serde_json::to_vec(&incidents).unwrap().len() < 500 * 1024);
    assert_eq!((incidents.unsent.len(), incidents.unsent[0].discarded), (32, 168));
    assert_eq!(incidents.open.iter().map(|it| 1 + it.message.merged.len()).sum::<usize>(), 200);
}

#[test]
fn the_incident_of_rejected_records_lasts_while_they_wait() {
    let (rejecting, waiting) = (Reason::new(Code::BadRecords, "why"), [Reason::new(Code::RejectedWaiting, "why")]);
    for reason in [&rejecting, &waiting[0]] {
        let topics = BTreeMap::from_iter(IncidentTopic::of_flow(FlowCondition::Notable, Some(reason), &waiting));
        assert_eq!(topics, [(IncidentTopic::Warning(Code::BadRecords), reason.clone())].into());
    }
}
