//! Defaults for a node on Amazon ECS, whose name, zone and address are available only from the task metadata.

use std::{
    net::{IpAddr, SocketAddr},
    path::{self, Path, PathBuf},
    time::Duration,
};

use serde::Deserialize;
use tenure_identity::http;
use tenure_system::disk::Disk;
use tokio::time::sleep;

use crate::{RawConfig, values::DEFAULT_DATA_DIR};

/// The environment variable that holds the URL of the task metadata endpoint.
const METADATA_URL_VARIABLE: &str = "ECS_CONTAINER_METADATA_URI_V4";
/// Timeout for each request to the metadata endpoint.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_ATTEMPTS: usize = 3;
/// Delay between attempts. The endpoint may refuse connections at first, because it starts together with the container.
const RETRY_DELAY: Duration = Duration::from_millis(300);

#[derive(Deserialize, Default, Debug)]
#[serde(rename_all = "PascalCase", default)]
struct Task {
    #[serde(rename = "TaskARN")]
    arn: String,
    family: String,
    revision: String,
    launch_type: String,
    availability_zone: Option<String>,
    containers: Vec<Container>,
}

#[derive(Deserialize, Default, Debug)]
#[serde(rename_all = "PascalCase", default)]
struct Container {
    networks: Vec<Network>,
    volumes: Vec<Volume>,
}

#[derive(Deserialize, Default, Debug)]
#[serde(rename_all = "PascalCase", default)]
struct Volume {
    /// The Docker volume's name. It is empty for a bind mount of a host directory.
    docker_name: String,
    destination: PathBuf,
}

#[derive(Deserialize, Default, Debug)]
#[serde(default)]
struct Network {
    #[serde(rename = "NetworkMode")]
    mode: String,
    /// In the network mode `host`, the only address is an empty string.
    #[serde(rename = "IPv4Addresses")]
    v4: Vec<String>,
    #[serde(rename = "IPv6Addresses")]
    v6: Vec<String>,
}

impl Task {
    /// Whether the directory `data` is deleted when the task stops. `disk` is the kind of disk that the directory is
    /// on.
    fn is_ephemeral(&self, data: &Path, disk: Disk) -> bool {
        match disk {
            Disk::Overlay => true,
            Disk::Network => false,
            // On Fargate, every local disk counts as ephemeral, because a replacement task never gets its predecessor's
            // local volumes.
            Disk::Local | Disk::Fuse => self.launch_type == "FARGATE" || self.is_on_task_volume(data),
        }
    }

    /// Whether `data` is on a volume that is deleted with the task.
    ///
    /// This finds the innermost mount point that contains `data`, and checks every volume that any of the task's
    /// containers mounts there. All containers are checked, because the metadata does not say which one this process
    /// runs in.
    fn is_on_task_volume(&self, data: &Path) -> bool {
        let volumes = self.containers.iter().flat_map(|container| &container.volumes);
        let above = volumes.filter(|volume| data.starts_with(&volume.destination));
        let innermost = above.clone().map(|volume| &volume.destination).max();
        innermost.is_some_and(|mount_point| {
            above.filter(|volume| volume.destination == *mount_point).all(|volume| self.owns(volume))
        })
    }

    /// Whether a volume is deleted with this task, judging by the volume's name. Two kinds of volume are deleted:
    ///
    /// - An anonymous Docker volume, such as the image's `VOLUME`. Its name is 64 hexadecimal digits.
    /// - A task-scoped volume. The ECS agent names it after the task definition.
    fn owns(&self, volume: &Volume) -> bool {
        let name = &volume.docker_name;
        let is_anonymous = name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_anonymous || name.starts_with(&format!("ecs-{}-{}-", self.family, self.revision))
    }
}

/// Fills in missing settings from the task metadata, if the process runs on ECS.
///
/// # Errors
/// Fails if the metadata cannot be fetched. The settings are then unchanged, so the node falls back on its host name.
pub(crate) fn complete(raw: &mut RawConfig) -> Result<(), String> {
    let Some(url) = std::env::var(METADATA_URL_VARIABLE).ok().filter(|url| !url.is_empty()) else { return Ok(()) };
    raw.complete_for(&fetch_task(&format!("{url}/task"))?);
    Ok(())
}

fn fetch_task(url: &str) -> Result<Task, String> {
    let threads = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let threads = threads.map_err(|error| error.to_string())?;
    threads.block_on(async {
        let client = http::plain().timeout(REQUEST_TIMEOUT).build().map_err(|error| error.to_string())?;
        let mut why = String::new();
        for _ in 0..MAX_ATTEMPTS {
            let response = async { client.get(url).send().await?.error_for_status()?.json::<Task>().await };
            match response.await {
                Ok(task) => return Ok(task),
                Err(error) => why = http::root_cause(&error),
            }
            sleep(RETRY_DELAY).await;
        }
        Err(format!("cannot fetch the ECS task metadata from {url}: {why}; using the host name instead"))
    })
}

impl RawConfig {
    /// Fills in defaults from the task's metadata. Explicit settings take precedence.
    fn complete_for(&mut self, task: &Task) {
        // Twelve characters are enough to distinguish tasks, and still easy to read.
        let id: String = task.arn.rsplit('/').next().unwrap_or_default().chars().take(12).collect();
        self.name = self.name.take().or(Some(id).filter(|id| !id.is_empty()));
        self.zone = self.zone.take().or_else(|| task.availability_zone.clone());
        let networks = task.containers.iter().flat_map(|container| &container.networks);
        let mut addresses = networks.filter(|network| network.mode == "awsvpc").flat_map(|n| n.v4.iter().chain(&n.v6));
        let own = addresses.find_map(|address| address.parse::<IpAddr>().ok());
        if self.listens_on_wildcard() {
            self.advertise = self.advertise.take().or(own.map(|address| address.to_string()));
        }
        let data = self.data.as_deref().unwrap_or(Path::new(DEFAULT_DATA_DIR));
        let data = path::absolute(data).unwrap_or_else(|_| data.to_owned());
        self.ephemeral = self.ephemeral.or_else(|| Some(task.is_ephemeral(&data, Disk::under(&data))));
    }

    /// Whether the node listens on a wildcard address such as `0.0.0.0`, which cannot be advertised.
    fn listens_on_wildcard(&self) -> bool {
        let given = [&self.api, &self.peer].into_iter().flatten();
        given.filter_map(|address| address.parse::<SocketAddr>().ok()).any(|address| address.ip().is_unspecified())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const TASK: &str = r#"{ "Cluster": "default",
        "TaskARN": "arn:aws:ecs:us-west-2:111122223333:task/default/158d1c8083dd49d6b527399fd6414f5c",
        "Family": "feeds", "Revision": "26", "AvailabilityZone": "us-west-2d", "LaunchType": "FARGATE",
        "Containers": [{ "DockerId": "1", "Name": "tenure", "Networks": [
            { "NetworkMode": "awsvpc", "IPv4Addresses": ["10.0.2.61"], "PrivateDNSName": "ip-10-0-2-61.internal" }] }] }"#;

    fn completed(mut raw: RawConfig, task: &str) -> RawConfig {
        raw.complete_for(&serde_json::from_str(task).unwrap());
        raw
    }

    #[test]
    fn ecs_metadata_fills_in_the_node_settings_that_are_not_configured() {
        let everywhere = RawConfig { api: Some("0.0.0.0:7070".to_owned()), ..RawConfig::default() };
        let known = completed(everywhere.clone(), TASK);
        assert_eq!((known.name.as_deref(), known.advertise.as_deref()), (Some("158d1c8083dd"), Some("10.0.2.61")));
        assert_eq!(known.zone.as_deref(), Some("us-west-2d"));

        let text = |text: &str| Some(text.to_owned());
        let explicit = RawConfig { name: text("n"), advertise: text("h"), zone: text("a"), ..everywhere };
        let kept = RawConfig { ephemeral: completed(explicit.clone(), TASK).ephemeral, ..explicit };
        assert_eq!(completed(kept.clone(), TASK), kept);
    }

    #[test]
    fn local_storage_on_fargate_is_treated_as_ephemeral_by_default() {
        let task: Task = serde_json::from_str(TASK).unwrap();
        assert!(task.is_ephemeral(Path::new("/data"), Disk::Local));
        assert!(!task.is_ephemeral(Path::new("/data"), Disk::Network));
        assert_eq!(completed(RawConfig::default(), TASK).ephemeral, Some(true));
        assert_eq!(
            completed(RawConfig { ephemeral: Some(false), ..RawConfig::default() }, TASK).ephemeral,
            Some(false)
        );
    }

    #[test]
    fn a_data_directory_on_ec2_is_ephemeral_if_its_volume_is_deleted_with_the_ecs_task() {
        let anonymous = "0f".repeat(32);
        let anonymous = anonymous.as_str();
        let is_ephemeral = |volumes: &[(&str, &str)], disk| {
            let container =
                |(name, at): &(&str, &str)| json!({ "Volumes": [{ "DockerName": name, "Destination": at }] });
            let containers: Vec<_> = volumes.iter().map(container).collect();
            let task = json!({ "Family": "feeds", "Revision": "26", "LaunchType": "EC2", "Containers": containers });
            serde_json::from_value::<Task>(task).unwrap().is_ephemeral(Path::new("/data/node"), disk)
        };
        assert!(is_ephemeral(&[], Disk::Overlay));
        for (volumes, expected) in [
            (&[][..], false),
            (&[(anonymous, "/data")], true),
            (&[("ecs-feeds-26-data-c2a8e1f0", "/data/node")], true),
            (&[("shared", "/data")], false),
            (&[("", "/data")], false),
            (&[(anonymous, "/data/no")], false),
            (&[(anonymous, "/data"), ("shared", "/data/node")], false),
            (&[(anonymous, "/data/node"), ("shared", "/data")], true),
            (&[(anonymous, "/data"), ("shared", "/data")], false),
        ] {
            assert_eq!(is_ephemeral(volumes, Disk::Local), expected, "{volumes:?}");
        }
    }

    #[test]
    fn an_empty_address_does_not_discard_the_other_metadata() {
        let everywhere = RawConfig { api: Some("0.0.0.0:7070".to_owned()), ..RawConfig::default() };
        let on_host = completed(everywhere.clone(), &TASK.replace("awsvpc", "host").replace("10.0.2.61", ""));
        assert_eq!((on_host.name.as_deref(), on_host.zone.as_deref()), (Some("158d1c8083dd"), Some("us-west-2d")));
        assert_eq!((on_host.ephemeral, on_host.advertise), (Some(true), None));
        let only_v6 = TASK.replace(r#"["10.0.2.61"]"#, r#"[""], "IPv6Addresses": ["2001:db8::1"]"#);
        assert_eq!(completed(everywhere, &only_v6).advertise.as_deref(), Some("2001:db8::1"));
    }

    #[test]
    fn the_task_address_is_not_advertised_if_the_node_uses_loopback_or_bridge_networking() {
        assert_eq!(completed(RawConfig::default(), TASK).advertise, None);
        let everywhere = RawConfig { peer: Some("[::]:7071".to_owned()), ..RawConfig::default() };
        assert_eq!(completed(everywhere, &TASK.replace("awsvpc", "bridge")).advertise, None);
    }
}
