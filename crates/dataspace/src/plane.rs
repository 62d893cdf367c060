//! The state that the data plane's routes share.

use std::{sync::Arc, time::Duration};

use tenure_config::DpsConfig;
use tenure_node::backend::TransferBackend;

use crate::control_planes::ControlPlanes;

pub(crate) struct DataPlane {
    pub(crate) backend: Arc<dyn TransferBackend>,
    pub(crate) config: DpsConfig,
    pub(crate) stop_timeout: Duration,
    pub(crate) control_planes: Arc<ControlPlanes>,
}
