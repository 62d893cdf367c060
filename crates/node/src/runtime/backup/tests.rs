use serde_json::{Value, json};
use tenure_control::{
    catalog::{Catalog, CatalogSync, Owner},
    control_plane::registry::ControlPlaneRegistry,
    store_entry::{
        ClusterRecord, Cordon, Desired, Flow, FormerDocument, Loss,
        history::Stamp,
        revocations::{MAX_REVOCATIONS, Revocation, Revocations},
    },
};
use tenure_document::{
    id::{CatalogName, FlowId},
    token::Token,
};
use tenure_flow_rules::checkpoint::Checkpoint;
use tenure_store::memory::Memory;
use tokio::runtime::Handle;

use super::*;
use crate::{
    backend::MAX_BODY_BYTES,
    records,
    records::{encode, requests},
    runtime::{losses, tokio_world::TokioWorld},
};

/// Creates an empty in-memory cluster whose wrapping key is the byte `secret` repeated 32 times.
async fn cluster(id: &str, lineage: u64, secret: u8) -> Backups {
    let (world, store): (Arc<dyn World>, Arc<dyn Store>) =
        (Arc::new(TokioWorld::on(Handle::current())), Arc::new(Memory::new()));
    let wrapping = move || WrappingKeys { keys: vec![[secret; 32]], in_clear: false };
    let cluster = Backups { keys: ClusterKeys::new(world.clone(), store.clone(), wrapping), world, store };
    cluster.commit(lineage::bootstrap(id.to_owned(), lineage)).await.unwrap();
    cluster
}

fn document(id: &str) -> Value {
    json!({
        "id": id, "params": { "key": { "value": "MARKER" } }, "source": { "tcp": { "address": "h:1" } },
        "codec": { "lines": {} }, "sink": { "stdout": {} },
    })
}

fn flow(id: &str) -> Flow {
    Flow::new(serde_json::from_value(document(id)).unwrap())
}

fn suspended(id: &str) -> Flow {
    Flow { desired: Desired::Suspended, ..flow(id) }
}

fn owner(created: Revision) -> Option<Owner> {
    Some(Owner { catalog: CatalogName::new("c").unwrap(), created })
}

fn checkpoint() -> Checkpoint {
    Checkpoint {
        token: Token::first(900, 3),
        seq: 4,
        origin: 5,
        about: "/seq".into(),
        position: "77".into(),
        former: Vec::new(),
    }
}

impl Backups {
    async fn put(&self, mut flow: Flow) {
        self.keys.for_sealing().await.unwrap().seal(&mut flow);
        self.commit(Txn::new().put(keys::flow(&flow.document.id), encode(&flow))).await.unwrap();
    }

    async fn all(&self) -> Snapshot {
        self.read(vec!["".into()]).await.unwrap()
    }

    async fn get<T: serde::de::DeserializeOwned>(&self, key: &str) -> Option<T> {
        snapshot::record(&self.all().await, key).unwrap()
    }

    /// Reads a flow and decrypts its secrets.
    async fn flow(&self, id: &str) -> Flow {
        let mut flow: Flow = self.get(&format!("flow/{id}")).await.unwrap();
        self.keys.for_comparing().await.unwrap().open(&mut flow);
        flow
    }

    async fn loss(&self) -> Option<Loss> {
        self.get::<ClusterRecord>(keys::CLUSTER).await.unwrap().loss
    }

    async fn take(&self, export: &ExportView, old_secret: Option<u8>) -> Result<ImportView, BackendError> {
        let old_keys = old_secret.iter().map(|byte| hex::encode([*byte; 32])).collect();
        self.import(ImportRequest { export: export.clone(), old_keys, check_only: false }, &[]).await
    }

    /// Simulates the journal's recovery after its database table was emptied. Returns the previous store entries, which
    /// a running server would still have a copy of.
    async fn empty(&self) -> Arc<Snapshot> {
        let before = self.all().await;
        self.commit(before.entries.iter().fold(Txn::new(), |txn, it| txn.delete(it.key.clone()))).await.unwrap();
        self.commit(lineage::bootstrap("emptied".to_owned(), 1_000)).await.unwrap();
        Arc::new(before)
    }
}

/// Creates a cluster with one catalog and three flows. Its wrapping key is the byte `1` repeated.
async fn source() -> Backups {
    let source = cluster("old", 900, 1).await;
    let template = json!({ "catalog": "c", "from": { "file": { "path": "/rows.json" } }, "flow": document("c.${id}") });
    let mut catalog = Catalog::new(serde_json::from_value(template).unwrap(), None);
    source.keys.for_sealing().await.unwrap().seal(&mut catalog.document);
    let wave = json!({ "flows": ["c.1"], "since": 70 });
    let sync: CatalogSync = serde_json::from_value(json!({ "removed": [2], "wave": wave, "parked": [wave] })).unwrap();
    let txn = Txn::new().put("catalog/c", encode(&catalog)).put("sync/c", encode(&sync));
    let created = source.commit(txn.put("checkpoint/dps.t/", encode(&checkpoint()))).await.unwrap();
    source.put(Flow { owner: owner(created), ..suspended("c.1") }).await;
    let former_documents = vec![FormerDocument { document: flow("c.2").document, until: Revision(70) }];
    let requested_node = NodeName::new("n1").ok();
    source.put(Flow { owner: owner(Revision(1)), requested_node, former_documents, ..flow("c.2") }).await;
    let transfer = json!({
        "id": "t", "profile": "p", "digest": "d", "callback": null, "reached": "STARTED", "since": 70, "notified": false,
        "answered": [],
    });
    let transfer = serde_json::from_value(transfer).unwrap();
    source.put(Flow { transfer, origin: 5, ..flow("dps.t").completed() }).await;
    source
}

#[tokio::test]
async fn an_import_seals_a_credential_that_the_export_has_in_plain_text() {
    let (source, target) = (cluster("old", 900, 1).await, cluster("new", 100, 1).await);
    let with_param = |id: &str, param: Value| {
        json!({ "id": id, "params": { "p": param }, "source": { "tcp": { "address": "h:1" } },
                "codec": { "lines": {} }, "sink": { "stdout": {} } })
    };
    let template = with_param("c.${id}", json!("${api_key}"));
    let catalog = json!({ "catalog": "c", "from": { "file": { "path": "/rows.json" } }, "flow": template });
    let catalog = Catalog::new(serde_json::from_value(catalog).unwrap(), None);
    let created = source.commit(Txn::new().put("catalog/c", encode(&catalog))).await.unwrap();
    let document = serde_json::from_value(with_param("c.1", json!({ "text": "MARKER" }))).unwrap();
    source.put(Flow { owner: owner(created), ..Flow::new(document) }).await;
    let export = source.export().await.unwrap();
    target.take(&ExportView { flows: Vec::new(), ..export.clone() }, None).await.unwrap();
    target.take(&ExportView { catalogs: Vec::new(), ..export.clone() }, None).await.unwrap();
    assert!(!target.get::<Value>("flow/c.1").await.unwrap().to_string().contains("MARKER"));
    assert_eq!(json!(target.flow("c.1").await.document.params["p"]), json!({ "value": "MARKER" }));
    assert!(target.take(&export, None).await.unwrap().conflicts.is_empty());
}

#[tokio::test]
async fn an_import_reseals_the_secrets_of_control_plane_registrations() {
    let registry = |endpoint: &str| -> ControlPlaneRegistry {
        let oauth2 = json!({
            "token_url": "https://tokens.example", "client_id": "c", "client_secret": { "value": "MARKER" },
            "keys": { "url": "https://keys.example" }, "issuer": null,
        });
        serde_json::from_value(json!({ "planes": { "a": { "id": "a", "endpoint": endpoint, "oauth2": oauth2 } } }))
            .unwrap()
    };
    let (source, target, mut sealed) =
        (cluster("old", 1, 1).await, cluster("new", 1, 2).await, registry("https://a.example"));
    source.keys.for_sealing().await.unwrap().seal(&mut sealed);
    source.commit(Txn::new().put(keys::CONTROL_PLANES, encode(&sealed))).await.unwrap();
    let export = source.export().await.unwrap();
    assert!(!json!(export).to_string().contains("MARKER"));

    let redirected = edited(&export, "tokens.example", "other.example");
    let refused = source.take(&redirected, None).await.unwrap_err().to_string();
    assert!(refused.contains("does not match its signature"), "{refused}");

    assert_eq!(target.take(&export, Some(1)).await.unwrap().control_planes.created, 1);
    assert_eq!(target.take(&export, Some(1)).await.unwrap().control_planes.unchanged, 1);
    assert_eq!(target.take(&redirected, Some(1)).await.unwrap().conflicts[0].name, "a");
    // The registrations are also written back after the store was emptied, even if there are no flows.
    losses::handle(&target, target.empty().await).await.unwrap();
    let mut stored: ControlPlaneRegistry = target.get(keys::CONTROL_PLANES).await.unwrap();
    assert!(stored.has_secret(Secret::is_sealed));
    target.keys.for_comparing().await.unwrap().open(&mut stored);
    assert_eq!(stored, registry("https://a.example"));
}

fn edited(export: &ExportView, from: &str, to: &str) -> ExportView {
    serde_json::from_str(&serde_json::to_string_pretty(export).unwrap().replace(from, to)).unwrap()
}

#[tokio::test]
async fn an_import_recreates_the_exported_flows_and_catalogs_in_another_cluster() {
    let (export, target) = (source().await.export().await.unwrap(), cluster("new", 7, 2).await);
    assert!(!json!(export).to_string().contains("MARKER"));
    let imported = target.take(&export, Some(1)).await.unwrap();
    assert_eq!((imported.catalogs.created, imported.flows.created, imported.conflicts), (1, 3, vec![]));

    let all = target.all().await;
    assert!(all.entries.iter().all(|it| !String::from_utf8_lossy(&it.value).contains("MARKER")));
    let [cluster, catalog, first, last, position, sync] =
        ["cluster", "catalog/c", "flow/c.1", "flow/dps.t", "checkpoint/dps.t/", "sync/c"]
            .map(|key| records::core_revision(snapshot::entry(&all, key).unwrap().modified));
    assert!(cluster < catalog && catalog < first && last == position && last < sync);
    assert_eq!(target.get::<ClusterRecord>("cluster").await.unwrap().lineage, 901);
    assert_eq!(target.flow("c.1").await, Flow { owner: owner(catalog), ..suspended("c.1") });
    assert_eq!(target.flow("c.2").await, flow("c.2"), "its owner was stale");
    let transfer = target.flow("dps.t").await;
    assert_eq!((transfer.origin, transfer.completed, transfer.transfer.unwrap().since), (5, true, Revision(0)));
    assert_eq!(target.get("checkpoint/dps.t/").await, Some(checkpoint()));
    let sync: CatalogSync = target.get("sync/c").await.unwrap();
    assert_eq!((sync.removed, sync.wave.unwrap().since, sync.parked[0].since), (vec![2], Revision(0), Revision(0)));

    let again = target.take(&export, Some(1)).await.unwrap();
    assert_eq!((again.catalogs.unchanged, again.flows.unchanged, target.all().await), (1, 3, all));
}

#[tokio::test]
async fn a_rejected_import_writes_nothing() {
    let (export, target) = (source().await.export().await.unwrap(), cluster("new", 7, 2).await);
    let before = target.all().await;
    for (export, secret, words) in [
        (export.clone(), None, "--old-secret-file FILE, or append it to TENURE_SECRET"),
        (export.clone(), Some(3), "cannot decrypt"),
        (edited(&export, "\"h:1\"", "\"no port\""), Some(1), "is not valid"),
        (edited(&export, "\"lines\"", "\"avro\""), Some(1), "cannot read the flow c.1"),
        (edited(&export, "\"c.2\"", "\"c.1\""), Some(1), "c.1 occurs twice"),
        (ExportView { lineage: u64::MAX, ..export.clone() }, Some(1), "damaged"),
    ] {
        let error = target.take(&export, secret).await.unwrap_err().to_string();
        assert!(error.contains(words), "{words}: {error}");
    }
    let request = ImportRequest { export, old_keys: vec![hex::encode([1; 32])], check_only: true };
    assert_eq!(target.import(request, &[]).await, Ok(ImportView::default()));
    assert_eq!(target.all().await, before);
}

#[tokio::test]
async fn editing_an_exported_flow_with_sealed_secrets_requires_the_cluster_secret() {
    let source = source().await;
    let export = source.export().await.unwrap();
    let reformatted = edited(&export, "\"h:1\"", "\n \"h:1\"");
    assert_eq!(source.take(&reformatted, None).await.unwrap().flows.unchanged, 3);

    let copy = edited(&export, "\"c.2\"", "\"copy\"");
    let error = source.take(&copy, None).await.unwrap_err().to_string();
    assert!(error.contains("copy has sealed secrets and does not match its signature"), "{error}");
    source.take(&ExportView { sealing: None, catalogs: Vec::new(), ..copy }, None).await.unwrap();
    assert!(source.flow("copy").await.has_secret(Secret::is_sealed), "the cluster's own keys cannot decrypt it");

    source.take(&edited(&export, "\"c.2\"", "\"mine\""), Some(1)).await.unwrap();
    assert_eq!(source.flow("mine").await, flow("mine"));
}

#[tokio::test]
async fn two_concurrent_imports_of_a_large_export_create_each_flow_once() {
    let (source, target) = (source().await, cluster("new", 7, 1).await);
    for number in 0..1_100 {
        let mut flow = flow(&format!("f{number}"));
        flow.document.params.clear();
        let hello = "x".repeat(if number < 300 { 4_000 } else { 1 });
        flow.document.source = serde_json::from_value(json!({ "tcp": { "address": "h:1", "hello": hello } })).unwrap();
        source.commit(requests::put_flow(&flow.document.id, None, &flow)).await.unwrap();
    }
    let parts = source.export().await.unwrap().into_parts();
    assert!(parts.len() > 1 && parts.iter().all(|part| json!(part).to_string().len() < MAX_BODY_BYTES));
    assert_eq!((parts[0].catalogs.len(), parts[0].syncs.len(), parts.last().unwrap().syncs.len()), (1, 0, 1));
    let import = || async {
        let mut total = ImportView::default();
        for part in &parts {
            total.add(target.take(part, None).await.unwrap());
            tokio::task::yield_now().await;
        }
        total.flows
    };
    let (a, b) = tokio::join!(import(), import());
    assert_eq!((a.created + b.created, a.unchanged + b.unchanged), (1_103, 1_103));
}

#[tokio::test]
async fn an_emptied_store_is_restored_from_the_copy_that_a_server_holds() {
    let cluster = source().await;
    cluster.commit(Txn::new().put("cordon/n1", encode(&Cordon::Draining))).await.unwrap();
    let lagging = Arc::new(cluster.all().await);
    cluster.put(suspended("latest")).await;
    let before = cluster.empty().await;
    // The first server has an older copy of the store than the others. It records that data was lost, and then exits.
    let plan = records::losses::plan(&lagging, &cluster.all().await).unwrap();
    cluster.commit(plan.txn.unwrap()).await.unwrap();
    assert_eq!(cluster.loss().await, Some(Loss { flows: 3, catalogs: 1, is_restored: false }));

    let handle = || losses::handle(&cluster, Arc::clone(&before));
    assert_eq!(tokio::join!(handle(), handle()), (Ok(()), Ok(())));
    assert_eq!(cluster.loss().await, Some(Loss { flows: 4, catalogs: 1, is_restored: true }));
    assert_eq!(cluster.flow("latest").await, suspended("latest"));
    assert_eq!(cluster.get("cordon/n1").await, Some(Cordon::Draining));
    assert!(cluster.get::<CatalogSync>("sync/c").await.is_some());

    cluster.update(&[keys::CLUSTER], records::losses::acknowledge).await.unwrap();
    cluster.commit(Txn::new().delete("flow/latest")).await.unwrap();
    let acknowledged = cluster.all().await;
    handle().await.unwrap();
    assert_eq!((cluster.loss().await, cluster.all().await), (None, acknowledged), "a late server changes nothing");
}

#[tokio::test]
async fn a_store_restore_does_not_overwrite_a_flow_applied_after_the_data_loss() {
    let cluster = source().await;
    let before = cluster.empty().await;
    cluster.put(flow("c.1")).await;
    losses::handle(&cluster, before).await.unwrap();
    assert_eq!(cluster.loss().await, Some(Loss { flows: 3, catalogs: 1, is_restored: false }));
    assert_eq!((cluster.flow("c.1").await, cluster.flow("c.2").await), (flow("c.1"), flow("c.2")));
}

#[tokio::test]
async fn a_partial_loss_of_the_store_is_reported_but_not_restored() {
    let cluster = source().await;
    cluster.put(flow("removed")).await;
    cluster.put(suspended("stopped")).await;
    cluster.put(flow("new")).await;
    let mut before = cluster.all().await;
    before.entries.retain(|it| &*it.key != "flow/removed");
    cluster.put(flow("stopped")).await;
    cluster.commit(Txn::new().delete(keys::flow(&FlowId::new("new").unwrap()))).await.unwrap();
    // Two changes must not count as lost data: a store entry that recovery has rewritten, and a flow that was applied
    // after the data was lost.
    cluster.put(Flow { requested_node: None, ..cluster.flow("c.2").await }).await;
    cluster.put(flow("later")).await;
    for _server in 0..2 {
        losses::handle(&cluster, Arc::new(before.clone())).await.unwrap();
        assert_eq!(cluster.loss().await, Some(Loss { flows: 3, catalogs: 0, is_restored: false }));
    }
    assert_eq!(cluster.get::<Flow>("flow/new").await, None);

    cluster
        .commit(
            Txn::new()
                .put(keys::CLUSTER, encode(&ClusterRecord { lineage: 950, ..cluster.get("cluster").await.unwrap() })),
        )
        .await
        .unwrap();
    losses::handle(&cluster, cluster.empty().await).await.unwrap();
    let total = Loss { flows: 3 + 6, catalogs: 1, is_restored: false };
    assert_eq!(cluster.loss().await, Some(total), "the earlier loss is still not acknowledged");
}

fn revocation(name: &str) -> Revocation {
    let stamp = Stamp { at_ms: i64::MAX, by: Some("b".repeat(63)), note: None };
    Revocation { name: format!("{name:n>63}"), through_ms: i64::MAX, stamp }
}

#[tokio::test]
async fn only_an_export_with_revocations_is_kept_from_older_releases() {
    let (source, target) = (cluster("old", 1, 1).await, cluster("new", 1, 1).await);
    assert_eq!(source.export().await.unwrap().version, 1);
    source.add_revocations(&[revocation("a")]).await.unwrap();
    let export = source.export().await.unwrap();
    assert_eq!(export.version, 2);

    let request = ImportRequest { export: export.clone(), old_keys: Vec::new(), check_only: false };
    let refused = target.import(request, &[(NodeName::new("n1").unwrap(), "0.5.0".to_owned())]).await;
    assert!(matches!(refused, Err(BackendError::OlderNode(_))), "{refused:?}");
    target.add_revocations(&[revocation("b")]).await.unwrap();
    target.take(&export, None).await.unwrap();
    assert_eq!(target.export().await.unwrap().revocations, ["b", "a"].map(revocation));

    source.change_revocations(|all| all.remove(&revocation("a").name)).await.unwrap();
    assert_eq!(source.get::<Revocations>(keys::REVOCATIONS).await, None);
}

#[tokio::test]
async fn the_list_of_revocations_is_limited_to_a_size_that_the_store_accepts() {
    let cluster = cluster("c", 1, 1).await;
    let all = Vec::from_iter((0..MAX_REVOCATIONS).map(|number| revocation(&number.to_string())));
    cluster.add_revocations(&all).await.unwrap();
    let error = cluster.add_revocations(&[revocation("more")]).await.unwrap_err();
    assert!(error.to_string().contains("at most 1000 names"), "{error}");
}

#[tokio::test]
async fn revocations_are_written_back_after_the_store_has_lost_them() {
    let cluster = cluster("c", 1, 1).await;
    cluster.add_revocations(&[revocation("a")]).await.unwrap();
    let before = Arc::new(cluster.all().await);
    cluster.commit(Txn::new().delete(keys::REVOCATIONS)).await.unwrap();
    losses::handle(&cluster, before).await.unwrap();
    assert_eq!(cluster.export().await.unwrap().revocations, [revocation("a")]);
}
