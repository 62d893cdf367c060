//! Connections between nodes: mutual TLS 1.3, in which both sides prove that they know the cluster secret.

use std::{io, net::SocketAddr, sync::Arc};

use futures_util::future::BoxFuture;
use rustls::{CertificateError, ServerConfig, pki_types::ServerName};
use tenure_store_embedded::{LinkPurpose, Listener, Stream, TcpTransport, Transport};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};
use tokio_rustls::{TlsAcceptor, TlsConnector, server::TlsStream};
use tracing::debug;

use crate::{Identity, TlsGate, authority::PEER_NAME};

/// The first byte of a TLS connection. Neither our length-prefixed frames nor HTTP requests begin with it.
const TLS_HANDSHAKE_BYTE: u8 = 22;
/// The byte that a server sends right after the handshake, to confirm that it accepted the client's certificate. It is
/// needed because a TLS 1.3 client learns of a rejection only on its first read.
const ACCEPTED_BYTE: u8 = 1;

/// The transport between the nodes of a cluster that has a secret: TLS over [`TcpTransport`].
#[derive(Clone, Debug)]
pub struct TlsTransport(pub Arc<Identity>);

impl TlsTransport {
    async fn call(&self, addr: &str) -> io::Result<Box<dyn Stream>> {
        let stream = tenure_system::tcp::connect(addr).await?;
        stream.set_nodelay(true)?;
        let name = ServerName::try_from(PEER_NAME).map_err(io::Error::other)?;
        let handshake = async {
            let client = Arc::clone(&self.0.now().tls.client);
            let mut stream = TlsConnector::from(client).connect(name, stream).await?;
            stream.read_u8().await?;
            Ok(Box::new(stream) as Box<dyn Stream>)
        };
        handshake.await.map_err(|error| explain_handshake_error(error, self.0.has_own_authority()))
    }
}

/// Returns whether the client is starting a TLS handshake, without consuming any bytes.
pub async fn starts_with_tls(stream: &TcpStream) -> io::Result<bool> {
    let mut first = [0];
    match stream.peek(&mut first).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(first == [TLS_HANDSHAKE_BYTE]),
    }
}

/// Performs the server side of a TLS handshake.
pub async fn accept(server: Arc<ServerConfig>, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
    stream.set_nodelay(true)?;
    TlsAcceptor::from(server).accept(stream).await
}

async fn server_handshake(identity: Arc<Identity>, stream: TcpStream) -> io::Result<(Box<dyn Stream>, bool)> {
    if identity.is_open() && !starts_with_tls(&stream).await? {
        stream.set_nodelay(true)?;
        return Ok((Box::new(stream), false));
    }
    let mut stream = accept(Arc::clone(&identity.now().tls.server), stream).await?;
    stream.write_u8(ACCEPTED_BYTE).await?;
    stream.flush().await?;
    Ok((Box::new(stream), true))
}

/// Adds the likely cause to a failed handshake's error, in terms that an operator can act on.
fn explain_handshake_error(error: io::Error, own_authority: bool) -> io::Error {
    let why = match error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
        Some(rustls::Error::InvalidCertificate(
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
        )) if !own_authority => "this is not a peer address; it may be a node's API address",
        Some(rustls::Error::InvalidCertificate(_) | rustls::Error::AlertReceived(_)) if own_authority => {
            "the peer's certificate or this node's was rejected: both must be valid for peer.tenure and \
             signed by the authority in --tls-ca"
        }
        Some(rustls::Error::InvalidCertificate(_) | rustls::Error::AlertReceived(_)) => {
            "the peer has a different cluster secret from this node"
        }
        Some(rustls::Error::InvalidMessage(_)) => {
            "the peer does not use TLS: it has no cluster secret, or this is not a peer address"
        }
        None if matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset) => {
            "the peer closed the connection during the TLS handshake: it has no cluster secret, or is \
             shutting down"
        }
        Some(_) | None => return error,
    };
    io::Error::new(io::ErrorKind::PermissionDenied, format!("{why} ({error})"))
}

impl Transport for TlsTransport {
    fn connect<'a>(&'a self, addr: &'a str, purpose: LinkPurpose) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> {
        Box::pin(async move {
            match self.call(addr).await {
                Err(refused) if self.0.is_open() && refused.kind() == io::ErrorKind::PermissionDenied => {
                    debug!("connecting to {addr} without TLS, because the handshake failed: {refused}");
                    TcpTransport.connect(addr, purpose).await
                }
                called => called,
            }
        })
    }

    fn resolve<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Vec<String>>> {
        TcpTransport.resolve(name)
    }

    fn listen<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            let port = TcpListener::bind(addr).await?;
            let identity = Arc::clone(&self.0);
            let gate = TlsGate::start(port, move |stream| server_handshake(Arc::clone(&identity), stream))?;
            Ok(Box::new(gate) as Box<dyn Listener>)
        })
    }
}

impl Listener for TlsGate {
    fn addr(&self) -> io::Result<SocketAddr> {
        Ok(TlsGate::addr(self))
    }

    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Box<dyn Stream>, SocketAddr)>> {
        Box::pin(async move {
            let caller = self.next().await.ok_or_else(|| io::Error::other("the listener is closed"))?;
            Ok((caller.stream, caller.from))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use parking_lot::RwLock;
    use rustls::{
        ClientConfig, RootCertStore,
        pki_types::{CertificateDer, PrivatePkcs8KeyDer, pem::PemObject as _},
        version::TLS13,
    };
    use tokio::time::timeout;

    use super::*;
    use crate::{
        DerivedKeys,
        access::ExpiryReminder,
        authority::{TlsConfigs, certificates},
        secret::{SecretSource, Secrets},
    };

    const TIMEOUT: Duration = Duration::from_secs(10);
    const OLD: &str = "0123456789abcdef0123456789abcdef";
    const NEW: &str = "fedcba9876543210fedcba9876543210";

    fn tls_transport(secrets: &str, open: bool) -> TlsTransport {
        let secrets = SecretSource::Variable(Secrets::parse(secrets).unwrap());
        TlsTransport(Identity::new("n", Vec::new(), &secrets, None, open).unwrap())
    }

    /// Sends one byte from `caller` to `server`, and returns the client's error if that fails.
    async fn send_byte(caller: &dyn Transport, server: &dyn Transport) -> Result<(), String> {
        let mut gate = server.listen("127.0.0.1:0").await.unwrap();
        let addr = gate.addr().unwrap().to_string();
        let received = tokio::spawn(async move {
            // The client may reconnect without TLS after a failed handshake, so keep accepting.
            while gate.accept().await.unwrap().0.read_u8().await.ok() != Some(7) {}
        });
        let sent = async {
            let mut stream = caller.connect(&addr, LinkPurpose::Store).await?;
            stream.write_u8(7).await?;
            stream.flush().await
        };
        sent.await.map_err(|error| error.to_string())?;
        timeout(TIMEOUT, received).await.map_err(|_| "the server did not receive the byte".to_owned())?.unwrap();
        Ok(())
    }

    #[tokio::test]
    async fn nodes_connect_if_they_share_at_least_one_secret_in_any_order() {
        let both = [format!("{OLD} {NEW}"), format!("{NEW} {OLD}")];
        let pairs =
            [(OLD, &*both[0]), (OLD, &both[1]), (&both[0], &both[1]), (NEW, &both[0]), (NEW, &both[1]), (NEW, NEW)];
        for (one, other) in pairs {
            let (one, other) = (tls_transport(one, false), tls_transport(other, false));
            assert_eq!(send_byte(&one, &other).await, Ok(()));
            assert_eq!(send_byte(&other, &one).await, Ok(()));
        }
    }

    #[tokio::test]
    async fn the_connection_error_explains_that_a_peer_has_another_secret_or_no_tls() {
        let secret = send_byte(&tls_transport(OLD, false), &tls_transport(NEW, false)).await.unwrap_err();
        assert!(secret.contains("different cluster secret"), "{secret}");
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = silent.local_addr().unwrap().to_string();
        let server_task =
            tokio::spawn(async move { silent.accept().await.unwrap().0.write_all(b"HTTP/1.1 400").await });
        let plain = tls_transport(OLD, false).connect(&addr, LinkPurpose::Store).await.err().unwrap().to_string();
        assert!(plain.contains("does not use TLS"), "{plain}");
        server_task.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn a_peer_certificate_from_an_unknown_ca_is_rejected_even_if_its_name_matches() {
        let foreign = rcgen::generate_simple_self_signed([PEER_NAME.to_owned()]).unwrap();
        let ours = tls_transport(OLD, false).0.now();
        let key = PrivatePkcs8KeyDer::from(foreign.signing_key.serialize_der());
        let mut known_to_all = RootCertStore::empty();
        let authority = certificates(&ours.secrets).unwrap();
        known_to_all.add_parsable_certificates(CertificateDer::pem_slice_iter(authority.as_bytes()).flatten());
        let client = ClientConfig::builder_with_provider(Arc::clone(ours.tls.client.crypto_provider()))
            .with_protocol_versions(&[&TLS13])
            .unwrap()
            .with_root_certificates(known_to_all)
            .with_client_auth_cert(vec![foreign.cert.der().clone()], key.into())
            .unwrap();
        let ends = TlsConfigs { client: Arc::new(client), ..ours.tls.clone() };
        let known = RwLock::new(Arc::new(DerivedKeys {
            secrets: ours.secrets.clone(),
            tls: ends,
            files_hash: 0,
            certificate_expires: None,
        }));
        let outsider = Identity {
            own: None,
            node: "n".to_owned(),
            names: Vec::new(),
            open: false,
            now: known,
            reminder: ExpiryReminder::default(),
        };
        let outsider = TlsTransport(Arc::new(outsider));
        let refused = send_byte(&outsider, &tls_transport(OLD, false)).await.unwrap_err();
        assert!(refused.contains("different cluster secret"), "{refused}");
    }

    #[tokio::test]
    async fn nodes_without_a_secret_can_connect_only_while_the_cluster_is_in_open_mode() {
        assert_eq!(send_byte(&TcpTransport, &tls_transport(OLD, true)).await, Ok(()));
        assert_eq!(send_byte(&tls_transport(OLD, true), &TcpTransport).await, Ok(()));
        assert_eq!(send_byte(&tls_transport(OLD, true), &tls_transport(OLD, false)).await, Ok(()));
        let closed = tls_transport(OLD, false);
        let mut gate = closed.listen("127.0.0.1:0").await.unwrap();
        let mut outsider = TcpStream::connect(gate.addr().unwrap()).await.unwrap();
        outsider.write_all(&[0, 0, 0, 1, 7]).await.unwrap();
        let mut alert = Vec::new();
        let ended = outsider.read_to_end(&mut alert).await;
        assert!(ended.is_err() || alert.first() == Some(&21), "{alert:?}");
        assert!(timeout(TIMEOUT / 100, Listener::accept(&mut *gate)).await.is_err(), "no connection was accepted");
    }
}
