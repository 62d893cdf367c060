//! A flow with a token endpoint that accepts each refresh token once.

use std::sync::{Arc, Mutex};

use serde_json::{Value, json};
use tenure_fleet::feeds::FeedPlan;
use tenure_testbed::{
    size::size,
    upstream::{Upstream, header},
};

use crate::support::{
    cluster::{Bed, TIMEOUT, figure, until},
    person::{assert_sealed, move_to, says},
};

#[derive(Default)]
struct Provider {
    /// The number of the only valid refresh token, and of the only valid access token.
    current: usize,
    /// The number of the access token with which the feed was last read.
    used: usize,
    reused: usize,
    /// Whether responses of the token endpoint are withheld.
    is_holding: bool,
}

fn serve(provider: &Arc<Mutex<Provider>>) -> Upstream {
    let provider = Arc::clone(provider);
    Upstream::start(move |mut client| {
        let ((head, form), mut state) = (client.request_with_body(), provider.lock().unwrap());
        // A flow that moves can close a new connection before it has sent its request.
        if head.is_empty() {
            return;
        }
        if head.starts_with("GET") {
            let is_valid = header(&head, "authorization") == Some(&format!("Bearer access-{}", state.current));
            state.used = if is_valid { state.current } else { state.used };
            return client.respond(if is_valid { "200 OK" } else { "401 Unauthorized" }, "{\"n\":1}\n");
        }
        if form != format!("grant_type=refresh_token&refresh_token=MARKER-{}", state.current) {
            state.reused += usize::from(!form.ends_with("-999"));
            return client.respond(
                "400 Bad Request",
                json!({ "error": "invalid_grant", "error_description": form }).to_string(),
            );
        }
        state.current += 1;
        let number = state.current;
        drop(state);
        while provider.lock().unwrap().is_holding {
            std::thread::sleep(std::time::Duration::from_millis(20));
        }
        let tokens = json!({ "access_token": format!("access-{number}"), "refresh_token": format!("MARKER-{number}"), "expires_in": 3600 });
        client.respond("200 OK", tokens.to_string());
    })
}

fn flow(upstream: &Upstream, first: usize) -> Value {
    let login = json!({
        "url": upstream.url("http"), "client_id": "me", "client_secret": { "value": "MARKER-secret" },
        "refresh_token": { "value": format!("MARKER-{first}") },
    });
    json!({
        "id": "books", "params": { "token": { "oauth2": login } }, "codec": { "ndjson": {} },
        "source": { "http": { "url": upstream.url("http"), "every": "1s", "headers": { "Authorization": "Bearer {token}" } } },
        "sink": { "postgres": { "url": { "env": "PG_URL" }, "table": "books" } },
    })
}

/// Waits until the feed is read with a later access token than `before`, and returns the flow's node.
async fn next_token(bed: &mut Bed, provider: &Mutex<Provider>, before: usize) -> usize {
    until("the flow uses a new token", TIMEOUT, async || provider.lock().unwrap().used > before).await;
    let flows = bed.even().await;
    bed.fleet.number(flows["books"].node.as_deref().unwrap()).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_keeps_its_refresh_token_through_kills_moves_and_an_export() {
    let (provider, mut bed) = (Arc::default(), Bed::new(3, 0, &FeedPlan::new(1)).await);
    let (upstream, rounds) = (serve(&provider), size(4, 20));
    bed.api().put(&flow(&upstream, 0)).await.unwrap();
    let mut holder = next_token(&mut bed, &provider, 0).await;
    for round in 0..rounds {
        let before = provider.lock().unwrap().current;
        if round % 2 == 0 {
            bed.kill(holder);
            bed.start(holder).await;
        } else {
            let target = bed.fleet.name((holder + 1) % 3).to_owned();
            move_to(&mut bed, "books", &target).await;
        }
        holder = next_token(&mut bed, &provider, before).await;
    }
    let (api, before) = (bed.api(), provider.lock().unwrap().current);
    api.put(&flow(&upstream, 999)).await.unwrap();
    let is_refused = async || api.flow("books").await.unwrap().to_string().contains("invalid_grant");
    until("a wrong token is refused", TIMEOUT, is_refused).await;
    api.put(&flow(&upstream, 0)).await.unwrap();
    bed.end(holder, rustix::process::Signal::TERM).await;
    bed.start(holder).await;
    next_token(&mut bed, &provider, before).await;
    says(&mut bed, "cluster export -f backup.json", 0, "refresh tokens of 1 running flow");
    assert_sealed(&bed);
    let before = provider.lock().unwrap().current;
    says(&mut bed, "flow rm books", 0, "");
    says(&mut bed, "cluster import -f backup.json", 0, "");
    // The node may still have a valid access token.
    for node in bed.fleet.all() {
        bed.end(node, rustix::process::Signal::TERM).await;
        bed.start(node).await;
    }
    next_token(&mut bed, &provider, before).await;
    let Provider { current, reused, .. } = *provider.lock().unwrap();
    figure(format!("{rounds} kills and moves, and an import: {current} refreshes, {reused} tokens sent twice"));
    assert_eq!(reused, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refresh_survives_a_move_but_a_kill_during_it_is_reported() {
    let (provider, mut bed) = (
        Arc::new(Mutex::new(Provider { is_holding: true, ..Provider::default() })),
        Bed::new(1, 2, &FeedPlan::new(1)).await,
    );
    let (upstream, api) = (serve(&provider), bed.api());
    let is_issued =
        async |number| until("a token is issued", TIMEOUT, async || provider.lock().unwrap().current == number).await;
    api.put(&flow(&upstream, 0)).await.unwrap();
    is_issued(1).await;
    let first = bed.flows().await["books"].node.clone().unwrap();
    let [second, third] = [1, 2].map(|step| bed.fleet.name((bed.fleet.number(&first).unwrap() + step) % 3).to_owned());
    says(&mut bed, &format!("flow move books --to {second}"), 0, "");
    provider.lock().unwrap().is_holding = false;
    next_token(&mut bed, &provider, 1).await;
    assert_eq!(provider.lock().unwrap().reused, 0);

    // Node 0 has the store, so another one is killed.
    let victim = if bed.fleet.number(&third) == Some(0) { first } else { third };
    provider.lock().unwrap().is_holding = true;
    says(&mut bed, &format!("flow move books --to {victim}"), 0, "");
    is_issued(3).await;
    let victim = bed.fleet.number(&victim).unwrap();
    bed.kill(victim);
    bed.start(victim).await;
    provider.lock().unwrap().is_holding = false;
    let is_explained = async || api.flow("books").await.unwrap().to_string().contains("a refresh was interrupted");
    until("the flow names the cause", TIMEOUT, is_explained).await;
    says(&mut bed, "flow why books", 0, "params.token.oauth2.refresh_token");
    api.put(&flow(&upstream, 3)).await.unwrap();
    next_token(&mut bed, &provider, 3).await;
}
