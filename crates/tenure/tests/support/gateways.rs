//! Servers with the built-in profiles, and a control plane that starts pull transfers on them.

use std::{
    fs,
    path::PathBuf,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Instant,
};

use reqwest::{Client, Method, RequestBuilder, redirect::Policy};
use serde_json::{Value, json};
use tempfile::TempDir;
use tenure_fleet::fleet::Fleet;
use tenure_testbed::port::free_address;

use super::cluster::{TIMEOUT, program};

/// The public URL that the servers announce. The tests address each server directly instead.
pub(crate) const PUBLIC_URL: &str = "http://data.example";

pub(crate) struct Gateways {
    pub(crate) fleet: Fleet,
    /// The signaling URL and the data URL of each server.
    pub(crate) urls: Vec<(String, String)>,
    http: Client,
    messages: AtomicUsize,
    dir: TempDir,
}

/// What the consumer of a pull transfer is given.
#[derive(Clone, Debug)]
pub(crate) struct Access {
    /// The endpoint's path below [`PUBLIC_URL`].
    pub(crate) path: String,
    pub(crate) token: String,
}

impl Gateways {
    /// Starts `count` servers of the current build.
    pub(crate) async fn start(count: usize) -> Gateways {
        Gateways::of(&vec![program(); count]).await
    }

    /// Starts one server for each binary.
    pub(crate) async fn of(programs: &[PathBuf]) -> Gateways {
        Gateways::launch(programs, "").await
    }

    /// Starts one server, whose `[dps]` table continues with `settings`.
    pub(crate) async fn with(settings: &str) -> Gateways {
        Gateways::launch(&[program()], settings).await
    }

    /// Starts one server for each binary, whose `[dps]` table continues with `settings`.
    pub(crate) async fn launch(programs: &[PathBuf], settings: &str) -> Gateways {
        let (dir, mut urls) = (TempDir::new().unwrap(), Vec::new());
        let (mut fleet, secrets) = (Fleet::new(&program(), dir.path()), dir.path().join("secrets"));
        fs::create_dir(&secrets).unwrap();
        for binary in programs {
            let (listen, data) = (free_address(), free_address());
            let text = format!(
                "[dps]\nlisten = '{listen}'\ndata = '{data}'\nurl = '{PUBLIC_URL}'\nreach = ['127.0.0.1/32']\n\
                 http-data = true\nsecrets.dir = '{}'\n{settings}",
                secrets.display()
            );
            let file = dir.path().join(format!("{}.toml", urls.len()));
            fs::write(&file, text).unwrap();
            let node = fleet.plan(&["--config", &file.to_string_lossy()], &[]).unwrap();
            fleet.plan_mut(node).program = binary.clone();
            urls.push((format!("http://{listen}/dataflows"), format!("http://{data}")));
        }
        let _already_installed = tenure_system::tls::provider().install_default();
        let http = Client::builder().no_proxy().redirect(Policy::none()).timeout(TIMEOUT).build().unwrap();
        let mut gateways = Gateways { fleet, urls, http, messages: AtomicUsize::new(0), dir };
        for node in 0..programs.len() {
            gateways.start_node(node).await;
        }
        gateways.fleet.voters(programs.len(), TIMEOUT).await.unwrap();
        gateways
    }

    pub(crate) async fn start_node(&mut self, node: usize) {
        self.fleet.start(node).unwrap();
        self.fleet.ready(node, TIMEOUT).await.unwrap();
    }

    /// Creates or replaces a file in `dps.secrets.dir`.
    pub(crate) fn put_secret(&self, name: &str, value: &str) {
        let partial = self.dir.path().join("partial");
        fs::write(&partial, value).unwrap();
        fs::rename(partial, self.dir.path().join("secrets").join(name)).unwrap();
    }

    /// Sends a control plane's request to a server, and repeats it while the server does not respond.
    pub(crate) async fn signal(&self, server: usize, path: &str, message: &Value) -> (u16, Value) {
        let (url, began) = (format!("{}/{path}", self.urls[server].0), Instant::now());
        loop {
            match self.http.post(&url).json(message).send().await {
                Ok(response) => return (response.status().as_u16(), response.json().await.unwrap_or_default()),
                Err(error) => assert!(began.elapsed() < TIMEOUT, "{error}"),
            }
        }
    }

    /// Starts a pull transfer of an asset with these properties.
    pub(crate) async fn pull(&self, server: usize, id: &str, asset: Value) -> Access {
        self.started(server, &start_message(id, asset)).await
    }

    pub(crate) async fn started(&self, server: usize, message: &Value) -> Access {
        let (status, response) = self.signal(server, "start", message).await;
        assert_eq!(status, 200, "{response}");
        let address = &response["dataAddress"];
        let properties = address["endpointProperties"].as_array().unwrap();
        let token = properties.iter().find(|it| it["name"] == "authorization").unwrap()["value"].as_str().unwrap();
        let path = address["endpoint"].as_str().unwrap().strip_prefix(PUBLIC_URL).unwrap();
        Access { path: path.to_owned(), token: token.to_owned() }
    }

    pub(crate) async fn start_push(&self, message: &Value) {
        let (status, response) = self.signal(0, "start", message).await;
        assert_eq!(status, 200, "{response}");
    }

    /// Sends a request such as `suspend`, which must succeed.
    pub(crate) async fn tell(&self, server: usize, id: &str, verb: &str) {
        let message = json!({ "messageId": self.messages.fetch_add(1, Relaxed).to_string() });
        let (status, response) = self.signal(server, &format!("{id}/{verb}"), &message).await;
        assert_eq!(status, 200, "{verb}: {response}");
    }

    /// Returns a consumer's request to a server. `rest` follows the endpoint's URL.
    pub(crate) fn request(&self, server: usize, access: &Access, method: Method, rest: &str) -> RequestBuilder {
        let url = format!("{}{}{rest}", self.urls[server].1, access.path);
        self.http.request(method, url).header("authorization", &access.token)
    }

    /// Returns the status and the body of a GET.
    pub(crate) async fn get(&self, server: usize, access: &Access, rest: &str) -> (u16, String) {
        let response = self.request(server, access, Method::GET, rest).send().await.unwrap();
        (response.status().as_u16(), response.text().await.unwrap())
    }
}

/// Returns the message that starts a push. The destination's `type` selects the profile.
pub(crate) fn push_message(id: &str, asset: Value, destination: &Value) -> Value {
    let (mut message, kind) = (start_message(id, asset), destination["type"].as_str().unwrap_or("HttpData"));
    let properties =
        destination.as_object().unwrap().iter().map(|(name, value)| json!({ "name": name, "value": value }));
    message["profile"] = format!("{kind}-PUSH").into();
    message["dataAddress"] = json!({ "endpointType": kind, "endpointProperties": Value::from_iter(properties) });
    message
}

pub(crate) fn start_message(id: &str, asset: Value) -> Value {
    json!({ "messageId": id, "dataFlowId": id, "profile": "HttpData-PULL", "participantId": "us", "counterPartyId": "them",
            "agreementId": "ag-1", "datasetId": "a1", "metadata": asset })
}
