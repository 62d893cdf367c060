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

use super::{Identity, TlsGate, authority::PEER};

/// The first byte of a TLS connection. Neither our length-prefixed frames nor HTTP requests begin with it.
const TLS_HANDSHAKE: u8 = 22;
/// The byte that a server sends right after the handshake. In TLS 1.3, a client learns whether its certificate was
/// accepted only on its first read.
const TAKEN: u8 = 1;

/// The transport between the nodes of a cluster that has a secret: TLS over [`TcpTransport`].
#[derive(Clone, Debug)]
pub struct TlsTransport(pub Arc<Identity>);

impl TlsTransport {
    async fn call(&self, addr: &str) -> io::Result<Box<dyn Stream>> {
        let stream = TcpStream::connect(addr).await?;
        stream.set_nodelay(true)?;
        let name = ServerName::try_from(PEER).map_err(io::Error::other)?;
        let met = async {
            let client = Arc::clone(&self.0.now().ends.client);
            let mut stream = TlsConnector::from(client).connect(name, stream).await?;
            stream.read_u8().await?;
            Ok(Box::new(stream) as Box<dyn Stream>)
        };
        met.await.map_err(|error| in_words(error, self.0.has_own_authority()))
    }
}

/// Returns whether the client is starting a TLS handshake, without consuming any bytes.
pub async fn speaks_tls(stream: &TcpStream) -> io::Result<bool> {
    let mut first = [0];
    match stream.peek(&mut first).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(first == [TLS_HANDSHAKE]),
    }
}

/// Performs the server side of a TLS handshake.
pub async fn accept(server: Arc<ServerConfig>, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
    stream.set_nodelay(true)?;
    TlsAcceptor::from(server).accept(stream).await
}

async fn meet(identity: Arc<Identity>, stream: TcpStream) -> io::Result<(Box<dyn Stream>, bool)> {
    if identity.is_open() && !speaks_tls(&stream).await? {
        stream.set_nodelay(true)?;
        return Ok((Box::new(stream), false));
    }
    let mut stream = accept(Arc::clone(&identity.now().ends.server), stream).await?;
    stream.write_u8(TAKEN).await?;
    stream.flush().await?;
    Ok((Box::new(stream), true))
}

/// Adds the likely cause to a failed handshake's error, in terms that an operator can act on.
fn in_words(error: io::Error, own_authority: bool) -> io::Error {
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
            let gate = TlsGate::keep(port, move |stream| meet(Arc::clone(&identity), stream))?;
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
    use std::{sync::RwLock, time::Duration};

    use rustls::{
        ClientConfig, RootCertStore,
        pki_types::{CertificateDer, PrivatePkcs8KeyDer, pem::PemObject as _},
        version::TLS13,
    };
    use tokio::time::timeout;

    use super::*;
    use crate::identity::{
        DerivedKeys,
        access::Reminder,
        authority::{Ends, certificates},
        secret::{SecretSource, Secrets},
    };

    const PATIENCE: Duration = Duration::from_secs(10);
    const OLD: &str = "0123456789abcdef0123456789abcdef";
    const NEW: &str = "fedcba9876543210fedcba9876543210";

    fn shield(secrets: &str, open: bool) -> TlsTransport {
        let secrets = SecretSource::Variable(Secrets::parse(secrets).unwrap());
        TlsTransport(Identity::new("n", Vec::new(), &secrets, None, open).unwrap())
    }

    /// Sends one byte from `caller` to `server`, and returns the client's error if that fails.
    async fn says(caller: &dyn Transport, server: &dyn Transport) -> Result<(), String> {
        let mut gate = server.listen("127.0.0.1:0").await.unwrap();
        let addr = gate.addr().unwrap().to_string();
        let heard = tokio::spawn(async move {
            // The client may reconnect without TLS after a failed handshake, so keep accepting.
            while gate.accept().await.unwrap().0.read_u8().await.ok() != Some(7) {}
        });
        let said = async {
            let mut stream = caller.connect(&addr, LinkPurpose::Store).await?;
            stream.write_u8(7).await?;
            stream.flush().await
        };
        said.await.map_err(|error| error.to_string())?;
        timeout(PATIENCE, heard).await.map_err(|_| "the server did not receive the byte".to_owned())?.unwrap();
        Ok(())
    }

    #[tokio::test]
    async fn nodes_meet_if_they_know_one_secret_in_common_in_whatever_order() {
        let both = [format!("{OLD} {NEW}"), format!("{NEW} {OLD}")];
        let pairs =
            [(OLD, &*both[0]), (OLD, &both[1]), (&both[0], &both[1]), (NEW, &both[0]), (NEW, &both[1]), (NEW, NEW)];
        for (one, other) in pairs {
            let (one, other) = (shield(one, false), shield(other, false));
            assert_eq!(says(&one, &other).await, Ok(()));
            assert_eq!(says(&other, &one).await, Ok(()));
        }
    }

    #[tokio::test]
    async fn a_stranger_is_refused_and_told_why() {
        let secret = says(&shield(OLD, false), &shield(NEW, false)).await.unwrap_err();
        assert!(secret.contains("different cluster secret"), "{secret}");
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = silent.local_addr().unwrap().to_string();
        let answer = tokio::spawn(async move { silent.accept().await.unwrap().0.write_all(b"HTTP/1.1 400").await });
        let plain = shield(OLD, false).connect(&addr, LinkPurpose::Store).await.err().unwrap().to_string();
        assert!(plain.contains("does not use TLS"), "{plain}");
        answer.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn a_certificate_of_another_authority_with_our_name_is_refused() {
        let foreign = rcgen::generate_simple_self_signed([PEER.to_owned()]).unwrap();
        let ours = shield(OLD, false).0.now();
        let key = PrivatePkcs8KeyDer::from(foreign.signing_key.serialize_der());
        let mut known_to_all = RootCertStore::empty();
        let authority = certificates(&ours.secrets).unwrap();
        known_to_all.add_parsable_certificates(CertificateDer::pem_slice_iter(authority.as_bytes()).flatten());
        let client = ClientConfig::builder_with_provider(Arc::clone(ours.ends.client.crypto_provider()))
            .with_protocol_versions(&[&TLS13])
            .unwrap()
            .with_root_certificates(known_to_all)
            .with_client_auth_cert(vec![foreign.cert.der().clone()], key.into())
            .unwrap();
        let ends = Ends { client: Arc::new(client), ..ours.ends.clone() };
        let known = RwLock::new(Arc::new(DerivedKeys {
            secrets: ours.secrets.clone(),
            ends,
            mark: 0,
            certificate_expires: None,
        }));
        let stranger = Identity {
            own: None,
            node: "n".to_owned(),
            names: Vec::new(),
            open: false,
            now: known,
            reminder: Reminder::default(),
        };
        let stranger = TlsTransport(Arc::new(stranger));
        let refused = says(&stranger, &shield(OLD, false)).await.unwrap_err();
        assert!(refused.contains("different cluster secret"), "{refused}");
    }

    #[tokio::test]
    async fn while_it_is_open_nodes_without_a_secret_take_part_and_afterwards_they_do_not() {
        assert_eq!(says(&TcpTransport, &shield(OLD, true)).await, Ok(()));
        assert_eq!(says(&shield(OLD, true), &TcpTransport).await, Ok(()));
        assert_eq!(says(&shield(OLD, true), &shield(OLD, false)).await, Ok(()));
        let closed = shield(OLD, false);
        let mut gate = closed.listen("127.0.0.1:0").await.unwrap();
        let mut stranger = TcpStream::connect(gate.addr().unwrap()).await.unwrap();
        stranger.write_all(&[0, 0, 0, 1, 7]).await.unwrap();
        let mut alert = Vec::new();
        let ended = stranger.read_to_end(&mut alert).await;
        assert!(ended.is_err() || alert.first() == Some(&21), "{alert:?}");
        assert!(timeout(PATIENCE / 100, Listener::accept(&mut *gate)).await.is_err(), "no connection was accepted");
    }
}
