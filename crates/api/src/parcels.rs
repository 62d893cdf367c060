//! The routes at which a node accepts parcels of backlogs and announcements of commits from other nodes, and the client
//! that sends them.

use std::{
    fmt,
    sync::{Arc, OnceLock},
};

use axum::{
    body::{Body, Bytes},
    extract::State,
    http::{Method, StatusCode},
};
use futures_util::future::BoxFuture;
use reqwest::Response;
use tenure_control::store_entry::Node;
use tenure_document::{id::NodeName, token::Holder};
use tenure_identity::http::{NeighbourClients, root_cause};
use tenure_node::parcels::{AnnounceError, ParcelOutcome, ParcelReceiver, ParcelTransport};

use crate::{
    internal_paths::{COMMITS_PATH, PARCELS_PATH},
    problem::Problem,
    request,
    request::Path,
};

/// A parcel can end with a record of 64 MiB, and also carries its connection's state, such as a CSV header.
const MAX_PARCEL_BYTES: usize = 132 * 1024 * 1024;

/// Connects the route to the node's backlogs. Clones share the same state.
#[derive(Clone, Default)]
pub struct ParcelInbox(Arc<OnceLock<ParcelReceiver>>);

impl ParcelInbox {
    /// Makes the route pass its parcels to `receiver`. Until then, it refuses them.
    pub fn connect(&self, receiver: ParcelReceiver) {
        self.0.get_or_init(|| receiver);
    }
}

impl fmt::Debug for ParcelInbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ParcelInbox").finish_non_exhaustive()
    }
}

/// Accepts a parcel for the process that the path names. Every error means that the parcel was not accepted.
pub(crate) async fn receive(
    State(inbox): State<ParcelInbox>,
    Path(holder): Path<String>,
    body: Body,
) -> Result<StatusCode, Problem> {
    // Read the body first. An earlier response could reach the sender as a broken connection, which proves nothing.
    let parcel = request::body_up_to(body, MAX_PARCEL_BYTES).await?;
    let to = u128::from_str_radix(&holder, 16)
        .map_err(|_| Problem::new(StatusCode::BAD_REQUEST, "bad_path", "the path does not name a process"))?;
    let refused = |why: &str| Problem::new(StatusCode::CONFLICT, "not_now", why);
    let receiver = inbox.0.get().ok_or_else(|| refused("the node is still starting"))?;
    receiver.receive(Holder(to), &parcel).await.map_err(|rejection| refused(&rejection.to_string()))?;
    Ok(StatusCode::NO_CONTENT)
}

/// Passes a holder's announcements to this node's second connections, and responds with their comparisons.
pub(crate) async fn follow(State(inbox): State<ParcelInbox>, body: Body) -> Result<Vec<u8>, Problem> {
    let request = request::body_up_to(body, MAX_PARCEL_BYTES).await?;
    let refused = |why: &str| Problem::new(StatusCode::CONFLICT, "not_now", why);
    let receiver = inbox.0.get().ok_or_else(|| refused("the node is still starting"))?;
    receiver.follow(&request).ok_or_else(|| refused("the node cannot read this announcement"))
}

/// Sends parcels to the APIs of other nodes.
pub struct ParcelClient(Arc<NeighbourClients>);

impl ParcelClient {
    /// Creates a transport that authenticates as the node of `neighbours`.
    pub fn new(neighbours: NeighbourClients) -> ParcelClient {
        ParcelClient(Arc::new(neighbours))
    }
}

impl ParcelTransport for ParcelClient {
    fn send(&self, _: &NodeName, node: &Node, parcel: Vec<u8>) -> BoxFuture<'static, ParcelOutcome> {
        let (neighbours, api, to) = (Arc::clone(&self.0), node.api.clone(), node.holder);
        Box::pin(async move { post(&neighbours, &api, to, parcel.into()).await })
    }

    fn announce(
        &self,
        _: &NodeName,
        node: &Node,
        request: Vec<u8>,
    ) -> BoxFuture<'static, Result<Vec<u8>, AnnounceError>> {
        let (neighbours, api) = (Arc::clone(&self.0), node.api.clone());
        Box::pin(async move {
            let response = send(&neighbours, &api, COMMITS_PATH, request.into()).await;
            let response = response.map_err(|(error, _)| AnnounceError(error))?;
            match response.status() {
                StatusCode::OK => {
                    response.bytes().await.map(Vec::from).map_err(|error| AnnounceError(root_cause(&error)))
                }
                status => Err(AnnounceError(format!("unexpected response with status {status}"))),
            }
        })
    }
}

async fn post(neighbours: &NeighbourClients, api: &str, to: Holder, parcel: Bytes) -> ParcelOutcome {
    match send(neighbours, api, &format!("{PARCELS_PATH}{to}"), parcel).await {
        Ok(response) => outcome(response).await,
        Err((error, true)) => ParcelOutcome::Unknown(error),
        Err((error, false)) => ParcelOutcome::Refused(error),
    }
}

/// Posts `body` to a node. An error comes with whether the request may have arrived.
async fn send(neighbours: &NeighbourClients, api: &str, path: &str, body: Bytes) -> Result<Response, (String, bool)> {
    let mut why = String::new();
    for url in neighbours.urls(api) {
        why = match neighbours.call(Method::POST, &url, path, None) {
            Err(error) => error.to_string(),
            Ok(call) => match call.body(body.clone()).send().await {
                Ok(response) => return Ok(response),
                Err(error) if error.is_connect() => root_cause(&error),
                Err(error) => return Err((root_cause(&error), true)),
            },
        };
    }
    Err((format!("cannot connect to {api}: {why}"), false))
}

async fn outcome(response: Response) -> ParcelOutcome {
    match response.status() {
        StatusCode::NO_CONTENT => ParcelOutcome::Accepted,
        // Only the node's own error is a certain refusal. A proxy may fail after it has forwarded the request.
        status => match response.json::<Problem>().await {
            Ok(problem) => ParcelOutcome::Refused(problem.detail.clone()),
            Err(_) => ParcelOutcome::Unknown(format!("unexpected response with status {status}")),
        },
    }
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use tenure_document::moment::Rng;
    use tenure_node::{parcels::ParcelRejection, runtime::tokio_world::TokioWorld};
    use tenure_pipeline::backlog::{BacklogSettings, Backlogs, ParcelRefusal};
    use tokio::{
        io::AsyncReadExt as _,
        net::{TcpListener, TcpSocket},
        runtime::Handle,
    };

    use super::*;
    use crate::{data_routes::between_nodes, fake::settings};

    async fn send(address: std::net::SocketAddr, to: u128, bytes: usize) -> ParcelOutcome {
        post(&NeighbourClients::new("n1", None).unwrap(), &address.to_string(), Holder(to), vec![0; bytes].into()).await
    }

    async fn serve(router: Router) -> std::net::SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(axum::serve(listener, router).into_future());
        address
    }

    #[tokio::test]
    async fn a_backlog_upload_is_accepted_only_by_the_process_that_it_is_addressed_to() {
        let (settings, world) = (settings(), Arc::new(TokioWorld::on(Handle::current())));
        let (backlogs, _) = Backlogs::new(BacklogSettings::default(), world, &Rng::from_seed(1));
        settings.parcels.connect(ParcelReceiver::new(Holder(77), tenure_pipeline::pipeline::LiveFeeds::new(backlogs)));
        let node = serve(between_nodes(&settings)).await;
        assert_eq!(send(node, 77, 0).await, ParcelOutcome::Accepted);
        assert_eq!(send(node, 78, 9).await, ParcelOutcome::Refused(ParcelRejection::OtherProcess.to_string()));
        assert_eq!(send(node, 77, 65 << 20).await, ParcelOutcome::Refused(ParcelRefusal::Unreadable.to_string()));
    }

    #[tokio::test]
    async fn a_backlog_upload_that_fails_after_it_was_sent_has_an_unknown_outcome() {
        let proxy = serve(Router::new().fallback(async || StatusCode::BAD_GATEWAY)).await;
        assert!(matches!(send(proxy, 1, 9).await, ParcelOutcome::Unknown(_)));

        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = socket.local_addr().unwrap();
        assert!(matches!(send(address, 1, 9).await, ParcelOutcome::Refused(_)));
        let listener = socket.listen(1).unwrap();
        tokio::spawn(async move { listener.accept().await.unwrap().0.read_u8().await });
        assert!(matches!(send(address, 1, 9).await, ParcelOutcome::Unknown(_)));
    }
}
