//! Reads a flow's gaps or rejected records on the node that can reach the flow's database.

use std::time::Duration;

use axum::http::Method;
use tenure_document::{
    flow::{Document, spec::Sink},
    id::FlowId,
    sharing::Shared,
    token::Token,
};
use tenure_identity::http::{NeighbourClients, root_cause};
use tokio::time::{Instant, timeout_at};

use crate::{
    app::App,
    archives::{ArchiveHolder, ArchiveLocation, ArchiveQuery, ForwardedRead},
    internal_paths::ARCHIVES_PATH,
    views::UnreadSinkView,
};

/// Maximum time for another node to respond. It is longer than [`READ_TIMEOUT`], so that the node's own error arrives.
const RELAY_TIMEOUT: Duration = Duration::from_secs(17);

impl App {
    /// Runs `query` on the flow's holder if possible, and otherwise on this node. The error describes the cause.
    pub(crate) async fn read_archive<Q: ArchiveQuery>(
        &self,
        location: &ArchiveLocation,
        query: &Q,
    ) -> Result<Q::Reply, String> {
        let (archives, document) = (&self.settings.archives, &location.document);
        let is_file = matches!(document.sink, Sink::Sqlite(_));
        let holder = match &location.holder {
            None if is_file && archives.fence(document).await.is_none() => return Ok(Q::Reply::default()),
            Some(holder) if holder.node != *self.backend.me() => holder,
            None | Some(_) => return archives.read(document, query).await,
        };
        let unreached = match self.ask(holder, document, query).await {
            Ok(reply) => return reply.map_err(|why| format!("{why} (on {})", holder.node)),
            Err(why) => format!("{}, which {why}", holder.node),
        };
        // A file with the same path on this host may be another file. The holder's fence shows that it is the same one.
        let is_current = |fence: Token| fence >= holder.token;
        if is_file && !archives.fence(document).await.is_some_and(is_current) {
            return Err(format!("the flow's SQLite file is on {unreached}"));
        }
        let me = self.backend.me();
        archives.read(document, query).await.map_err(|why| format!("{why} (on {me}; the flow's node is {unreached})"))
    }

    /// Like [`App::read_archive`], for one of many reads that share a deadline. The error names `flows`.
    pub(crate) async fn read_archive_until<Q: ArchiveQuery>(
        &self,
        deadline: Instant,
        location: &ArchiveLocation,
        query: &Q,
        flows: &[FlowId],
    ) -> Result<Q::Reply, UnreadSinkView> {
        let read = match Instant::now() < deadline {
            true => timeout_at(deadline, self.read_archive(location, query)).await.ok(),
            false => None,
        };
        let late = || Err("the request timed out before the sink was read; select fewer flows".to_owned());
        read.unwrap_or_else(late).map_err(|error| UnreadSinkView {
            sink: location.document.sink.kind().to_owned(),
            flows: flows.iter().map(FlowId::to_string).collect(),
            error,
        })
    }

    /// Sends `query` to the holder. The outer error describes why the holder did not run the query.
    async fn ask<Q: ArchiveQuery>(
        &self,
        holder: &ArchiveHolder,
        document: &Shared<Document>,
        query: &Q,
    ) -> Result<Result<Q::Reply, String>, String> {
        let api = holder.api.clone()?;
        let create = || NeighbourClients::new(self.backend.me().as_str(), self.settings.identity.clone()).ok();
        let neighbours = self.settings.archives.0.neighbours.get_or_init(create).as_ref().ok_or("cannot be reached")?;
        let (path, body) = (
            format!("{ARCHIVES_PATH}{}", Q::NAME),
            ForwardedRead { document: document.clone(), row_hosts: document.row_hosts.clone(), query },
        );
        let mut why = String::new();
        for url in neighbours.urls(&api) {
            let Ok(call) = neighbours.call(Method::POST, &url, &path, None) else { continue };
            let sent = call.timeout(RELAY_TIMEOUT).json(&body).send().await;
            let error = match sent.and_then(reqwest::Response::error_for_status) {
                Ok(response) => match response.json().await {
                    Ok(reply) => return Ok(reply),
                    Err(error) => error,
                },
                Err(error) => error,
            };
            why = root_cause(&error);
            if error.is_timeout() && !error.is_connect() {
                break;
            }
        }
        Err(format!("cannot be reached: {why}"))
    }
}
