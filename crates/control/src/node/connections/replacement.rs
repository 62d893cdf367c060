//! Replaces the holder's connection for a restart, an edit or a renewal, by connecting before disconnecting.

use std::time::Duration;

use tenure_flow_rules::continuity::{Comparison, Coverage, settle};

use super::{
    super::{NodeMachine, Stage, readers::needs_new_reader},
    FlowConnections, Review,
    holder::Holding,
    link::LinkState,
    overlap_timeout,
    upstream::{self, SecondProgress},
};
use crate::store_entry::{SecondReader, UpstreamFacts};

/// Maximum time that an edit waits for a new connection that has records. The edit may have removed a subscription, so
/// that connection may never deliver everything. A catalog's wave fails if its flows take a minute to restart.
const EDIT_TIMEOUT: Duration = Duration::from_secs(45);

impl NodeMachine {
    /// Takes the next step towards a new connection, if the flow needs one. Returns true while the old reader must stay.
    pub(super) fn replace_reader(
        &mut self,
        review: &mut Review<'_>,
        state: &mut FlowConnections,
        holding: &mut Holding,
    ) -> bool {
        match &state.warm {
            Some(warm) if needs_new_reader(&warm.order, &review.order) => self.supersede_warm_reader(review, state),
            Some(_) | None => self.update_warm_reader(review, state),
        }
        let reader = self.flows.get(review.flow).and_then(|local| local.reader.as_ref());
        let is_outdated = reader.is_some_and(|reader| needs_new_reader(reader, &review.order));
        let is_edited = reader.is_some_and(|reader| reader.flow.document != review.order.flow.document);
        // A flow without a position cannot recognise the records that both connections deliver.
        let keeps_position = reader.is_some_and(|reader| reader.flow.origin == review.order.flow.origin);
        let may_overlap = keeps_position && holding.facts.allows_overlap(false);
        let Some(link) = holding.link.as_mut().filter(|_| may_overlap) else {
            self.close_warm_reader(review.flow, state);
            return false;
        };
        let Some(warm) = &mut state.warm else {
            let is_needed = link.state != LinkState::Down && (is_outdated || link.needs_renewal(review));
            if is_needed {
                self.open_warm_reader(review, state, link.early_announcements());
            }
            return is_needed;
        };
        let (failure, is_down) = (warm.failure(review), link.state == LinkState::Down);
        let is_established = warm.link.is_established();
        let (compared, opened, has_records) = (warm.link.compared, warm.link.opened, warm.link.has_records);
        if !is_outdated || !is_edited {
            holding.facts = upstream::after_comparison(holding.facts, compared);
        }
        let has_overlapped =
            is_established && link.is_open() && review.has_caught_up(compared.state, opened, has_records);
        let document = &review.order.flow.document;
        let edit_timeout = EDIT_TIMEOUT.min(2 * settle(document));
        let deadline = opened.after(if is_outdated && is_edited { edit_timeout } else { overlap_timeout(document) });
        // A working connection is never exchanged for one that delivers nothing. Only an edit may deliver less. Without a
        // pipeline, nothing is compared, and the next pipeline waits for the new connection.
        let is_running = self.flows.get(review.flow).is_some_and(|local| matches!(local.stage, Stage::Running { .. }));
        let may_be_incomplete = is_outdated && (is_edited || !is_running);
        let is_acceptable =
            compared.state == Comparison::Mixed || may_be_incomplete && compared.state != Comparison::Behind;
        let is_late = has_records && is_acceptable && review.has_reached(deadline);
        let is_due = is_established && (has_overlapped || !link.is_open() || is_late);
        if is_due || is_down && warm.has_started() && failure.is_none() {
            if !is_down {
                holding.facts = UpstreamFacts { suspicion: 0, ..upstream::without_refusal(holding.facts) };
            } else if link.is_just_lost && !link.is_renewal_announced() {
                holding.facts = upstream::after_loss(holding.facts, SecondProgress::Opening);
            }
            let coverage = if has_overlapped { Coverage::Overlapped } else { Coverage::Unknown };
            if let Some(local) = self.flows.get_mut(review.flow).filter(|_| !is_outdated) {
                local.interruptions.renewed(review.now);
            }
            holding.link = state.warm.take().map(|warm| self.adopt_warm_reader(review, warm, coverage));
            return false;
        }
        if failure.is_none() && !is_down {
            return true;
        }
        match failure {
            // The change takes effect without an overlap. Its error then appears as that of the flow.
            _ if is_outdated => holding.link = None,
            Some(error) if link.is_established() => {
                link.postpone_renewal(review);
                // Beside a standby, it was a third connection that failed.
                if !review.order.assignment.second().is_some_and(SecondReader::is_ready) {
                    holding.facts = upstream::after_failure(holding.facts, &error);
                }
            }
            Some(_) | None => (),
        }
        self.close_warm_reader(review.flow, state);
        false
    }
}
