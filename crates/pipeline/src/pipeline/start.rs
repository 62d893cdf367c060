//! Starts a pipeline: claims the fence and opens the source.

use std::sync::Arc;

use tenure_connector::{
    gauge::PipelinePhase,
    sink::{ClaimError, Claimed, commits::FlowCommits},
    source::SourceSecrets,
};
use tenure_document::{
    flow::{Reason, reason::Code},
    moment::Moment,
};
use tenure_flow_rules::{attempts::NextRequest, backlog::is_live, grant::ClaimContext, supervisor::Exit};

use super::{
    Parts,
    feed::Feed,
    reader::LiveFeed,
    repair,
    running::Pipeline,
    seek,
    writer::{Requested, Start, Writer},
};
use crate::backlog::{Drain, HeldBacklog};

/// The result of a claim, and the flow's commits if its sink can lose them.
type Claim = (Claimed, Option<Arc<FlowCommits>>);

/// Claims the fence, and writes the batches again that the sink has lost.
async fn claim(parts: &Parts) -> Result<Claim, Exit> {
    parts.gauge.set_sink(parts.sink.clone());
    parts.enter(PipelinePhase::Claiming);
    parts.check_grant()?;
    let Parts { grant, spec, sink, memory, world, .. } = parts;
    let commits =
        sink.may_lose_commits().then(|| memory.commits().before_claim(grant, spec, &parts.gauge, world.now()));
    if let Some((commits, ledger)) = commits.as_ref().zip(sink.ledger()) {
        ledger.track(&grant.flow, commits);
    }
    let mut claimed = parts.unless_stopped(sink.claim(grant)).await?.map_err(claim_error_exit)?;
    if let Some(commits) = &commits {
        Box::pin(repair::apply(parts, commits, &mut claimed)).await?;
    }
    Ok((claimed, commits))
}

/// Carries out a requested seek, and returns what the writer must know of the requests.
async fn after_claim(parts: &mut Parts, claimed: &mut Claimed) -> Result<Requested, Exit> {
    let context = parts.grant.context.take().unwrap_or_default();
    if parts.spec.backfill.is_some() {
        let (backfill, found_fence) = (context.backfill.clone(), context.found_fence.clone());
        parts.grant.context = Some(Arc::new(ClaimContext { backfill, found_fence, ..ClaimContext::default() }));
    }
    let is_after_seek = context.seek.is_some() && claimed.position.is_none();
    seek::apply(parts, claimed, context.seek.as_deref()).await?;
    if let Some(position) = &claimed.position {
        parts.gauge.set_position(position.clone());
    }
    if let Some(ledger) = parts.sink.ledger() {
        ledger.recall(&parts.grant.flow, &parts.gauge);
    }
    parts.enter(PipelinePhase::Opening);
    let reads_again = context.has_other_field && claimed.position.is_none() && !is_live(&parts.spec);
    let needs_position = reads_again && parts.spec.codec.position().is_some();
    Ok(Requested { replay: context.replay, is_after_seek, needs_position })
}

/// Claims the fence while the flow's reader, if it has one, keeps reading. A feed that resumes first stores its backlog,
/// because that determines the position. Unless it has stayed connected, it is then opened at that position.
pub(super) async fn start(parts: Parts, live_feed: Option<LiveFeed>) -> Result<Box<Pipeline>, Exit> {
    let is_live = live_feed.as_ref().is_some_and(LiveFeed::is_live);
    let mut feed = Feed::new(live_feed, &parts);
    if is_live {
        feed.backlog(&parts.grant).into_iter().for_each(|backlog| backlog.follow_document(&parts.spec));
    }
    let claim = feed.during(claim(&parts)).await?;
    let Some(backlog) = feed.backlog(&parts.grant) else { return open(parts, claim, feed).await };
    backlog.follow_document(&parts.spec);
    let commits = claim.1.clone();
    let mut pipeline = Box::pin(buffered(parts, claim, feed, backlog)).await?;
    if is_live || Box::pin(pipeline.catch_up()).await? {
        return Ok(pipeline);
    }
    let (parts, feed, claimed) = pipeline.end_writer();
    open(parts, (claimed, commits), feed).await
}

async fn open(mut parts: Parts, claim: Claim, mut feed: Feed) -> Result<Box<Pipeline>, Exit> {
    let (mut claimed, commits) = claim;
    let requested = after_claim(&mut parts, &mut claimed).await?;
    let request = wait_for_retry(&parts, &claimed).await?;
    parts.check_grant()?;
    let started = Start { at: parts.world.now(), position: claimed.position.clone() };
    let open = parts.opener.open_if_changed(&parts.spec, claimed.position.as_ref(), request.etag.as_deref());
    // A finite feed that ends while the source is still opening has not been read completely. Report `SourceClosed`
    // instead of `SourceEnded`, so that the flow is retried.
    let too_early = |reason: Reason| match reason.code {
        Code::SourceEnded if parts.spec.source.finite => Reason { code: Code::SourceClosed, ..reason },
        _ => reason,
    };
    let mut source = match parts.unless_stopped(open).await?.map_err(too_early) {
        // A replay does not need the upstream, so the pipeline runs it before it reports the failure.
        Err(reason) if requested.replay.is_none() => return Err(Exit::Failed(reason)),
        source => source,
    };
    if let Ok(source) = &mut source {
        let position = source.messages().and_then(|source| source.position());
        seek::store_start(&parts, &mut claimed, position).await?;
        parts.enter(PipelinePhase::Running);
    }
    let mut writer = Writer::new(&parts, claimed, commits, started.clone());
    writer.carry_out(requested, &parts);
    writer.ending = source.as_ref().err().map(|reason| Box::new(Exit::Failed(reason.clone())));
    feed.open_direct(source.ok(), (started, request), &mut writer, &parts);
    if writer.ending.is_none() {
        writer.begin_recovery(false, &parts);
    }
    Ok(Pipeline::new(parts, feed, writer))
}

async fn buffered(
    mut parts: Parts,
    (mut claimed, commits): Claim,
    mut feed: Feed,
    backlog: HeldBacklog,
) -> Result<Box<Pipeline>, Exit> {
    let context = parts.grant.context.clone().unwrap_or_default();
    if let Some(last_write) = context.rivals_last_write.as_ref().and_then(|time| time.get()) {
        backlog.note_rival(*last_write);
    }
    let drain = Drain::new(backlog, &parts.grant, &parts.spec, &claimed, &parts.gauge, &parts.stop);
    // A seek commits a batch of its own, which must not be mistaken for the backlog's unconfirmed batch.
    if let Some(saved) = context.seek.as_ref().and_then(|_| drain.saved()) {
        feed.during(parts.unless_stopped(saved)).await?;
    }
    drain.set_other_write(context.seek.is_some().then(|| parts.world.now()));
    let requested = feed.during(after_claim(&mut parts, &mut claimed)).await?;
    drain.set_other_write(None);
    review_previous_run(&parts, &claimed);
    let started = Start { at: parts.world.now(), position: claimed.position.clone() };
    let failure = match feed.open_backlog(drain, &claimed, &parts).await? {
        Some(reason) if requested.replay.is_none() => return Err(Exit::Failed(reason)),
        failure => failure,
    };
    // A backlog is stored without waiting for the source, which otherwise provides the secrets.
    let needs_secrets = failure.is_none() && !feed.has_secrets() && !parts.spec.source_secrets().is_empty();
    let secrets = if needs_secrets { read_secrets(&parts).await? } else { None };
    let mut writer = Writer::new(&parts, claimed, commits, started);
    writer.use_secrets(&secrets);
    if needs_secrets && secrets.is_none() {
        writer.lack_secrets();
    }
    if feed.seam().is_some_and(|seam| seam.follows_break) {
        writer.note_break();
    }
    writer.carry_out(requested, &parts);
    if failure.is_none() {
        parts.enter(PipelinePhase::Running);
    }
    if failure.is_none() && !feed.precedes_gap() {
        writer.begin_recovery(feed.seam().is_some_and(|seam| seam.is_continuous), &parts);
        writer.expect_takeover(feed.takeover_evidence());
    }
    writer.ending = failure.map(Exit::Failed).map(Box::new);
    Ok(Pipeline::new(parts, feed, writer))
}

/// Returns the secrets of the flow's source, or `None` if they are missing or the flow may not use them.
async fn read_secrets(parts: &Parts) -> Result<Option<SourceSecrets>, Exit> {
    parts.unless_stopped(parts.opener.secrets(&parts.spec)).await.map(Result::ok)
}

/// Discards whatever the previous run has left that no longer matches the flow or its sink. Returns the source's next
/// HTTP request, and its earliest time. The rest remains until a writer exists, because the source may fail to open.
fn review_previous_run(Parts { spec, grant, memory, .. }: &Parts, claimed: &Claimed) -> Option<(NextRequest, Moment)> {
    let mut all = memory.previous_runs();
    let mut run = all.remove(&spec.id).filter(|run| run.origin == grant.origin && run.spec.same_pipeline(spec))?;
    if run.stored != Some((claimed.seq, claimed.position.clone())) {
        (run.repeats, run.request.etag) = (None, None);
    }
    let next = (run.request.clone(), run.request.not_before(run.ended));
    all.insert(spec.id.clone(), run);
    Some(next)
}

/// Waits for the retry delay that the upstream requested during the flow's previous run.
async fn wait_for_retry(parts: &Parts, claimed: &Claimed) -> Result<NextRequest, Exit> {
    let Some((request, not_before)) = review_previous_run(parts, claimed) else { return Ok(NextRequest::default()) };
    if parts.world.now() < not_before {
        parts.unless_stopped(parts.world.sleep(not_before.since(parts.world.now()))).await?;
    }
    Ok(request)
}

fn claim_error_exit(error: ClaimError) -> Exit {
    match error {
        ClaimError::Higher(stored) => Exit::Regressed { stored },
        ClaimError::Failed(reason) => Exit::Failed(reason),
    }
}
