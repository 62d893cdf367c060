//! The state that the data plane's routes share.

use std::{net::IpAddr, sync::Arc, time::Duration};

use tenure_config::DpsConfig;
use tenure_document::flow::spec::Secret;
use tenure_node::backend::TransferBackend;

use crate::{
    builder::{self, Environment, TransferBuilder},
    control_planes::ControlPlanes,
};

pub(crate) struct DataPlane {
    pub(crate) backend: Arc<dyn TransferBackend>,
    pub(crate) config: DpsConfig,
    pub(crate) stop_timeout: Duration,
    pub(crate) control_planes: Arc<ControlPlanes>,
}

impl DataPlane {
    pub(crate) fn builder(&self) -> TransferBuilder<'_, DataPlane> {
        TransferBuilder { config: &self.config, environment: self }
    }
}

impl Environment for DataPlane {
    fn is_node_port(&self, port: u16) -> bool {
        let (known, end) = (self.backend.read_model().snapshot(), format!(":{port}"));
        let mut addresses =
            known.records().nodes.values().flat_map(|node| node.value.peer.iter().chain([&node.value.api]));
        addresses.any(|address| address.ends_with(&end))
    }

    async fn resolve(&self, host: &str) -> Option<Vec<IpAddr>> {
        builder::look_up(host).await
    }

    async fn secret(&self, name: &str, kind: builder::SecretKind) -> Result<Secret, String> {
        builder::secret_file(&self.config, name, kind).await
    }
}
