//! Decides which runtime watches a connection's socket.

use std::{
    io, mem,
    os::fd::AsFd as _,
    sync::{Arc, atomic::Ordering},
};

use tokio::net::TcpStream;

use super::{IS_READER_THREAD, ReaderThread};

/// Belongs to a connection that may be read late, and keeps the thread running.
///
/// The thread goes on watching a feed that resumes after its flow has left, because a fast feed also needs fewer reads
/// that way. A live feed returns with its flow, because its upstream may not wait for a reader that is late.
pub(crate) struct SocketWatch {
    thread: Arc<ReaderThread>,
    is_live: bool,
    is_on_thread: bool,
    was_on_thread: bool,
}

impl SocketWatch {
    pub(super) fn new(thread: Arc<ReaderThread>, is_live: bool) -> SocketWatch {
        thread.connections.fetch_add(1, Ordering::Relaxed);
        SocketWatch { thread, is_live, is_on_thread: false, was_on_thread: false }
    }

    /// See [`Source::may_delay_reads`](tenure_connector::source::Source::may_delay_reads).
    pub(crate) fn may_delay_reads(&self) -> bool {
        self.thread.has_many_connections()
    }

    /// See [`Source::has_delayed_data`](tenure_connector::source::Source::has_delayed_data).
    pub(crate) fn has_delayed_data(&self, socket: &TcpStream) -> bool {
        self.was_on_thread && rustix::io::ioctl_fionread(socket).is_ok_and(|bytes| bytes > 0)
    }

    /// Notes that no step of the `hello` waits for a reply any more. The caller must poll the connection again.
    pub(crate) fn finish_hello(&mut self, socket: &mut TcpStream) {
        if !self.is_live && self.may_delay_reads() {
            self.move_socket(socket, true);
        }
    }

    /// Call this before each read.
    #[inline]
    pub(crate) fn follow_flow(&mut self, socket: &mut TcpStream) {
        let is_on_thread = IS_READER_THREAD.get();
        if is_on_thread != self.is_on_thread && (is_on_thread || self.is_live) {
            self.move_socket(socket, is_on_thread);
        }
    }

    #[cold]
    fn move_socket(&mut self, socket: &mut TcpStream, to_thread: bool) {
        let Some(runtime) = self.thread.runtime() else { return };
        let _context = to_thread.then(|| runtime.enter());
        // If the node has no descriptor to spare, the socket stays where it is until the next read.
        if move_to_current_runtime(socket).is_ok() {
            (self.is_on_thread, self.was_on_thread) = (to_thread, true);
        }
    }
}

impl Drop for SocketWatch {
    fn drop(&mut self) {
        self.thread.connections.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Keeps the socket's descriptor number, because [`tenure_system::descriptors`] reserves the highest numbers. A copy
/// stands in for the socket meanwhile, so that an error cannot close the connection.
fn move_to_current_runtime(socket: &mut TcpStream) -> io::Result<()> {
    let copy = TcpStream::from_std(socket.as_fd().try_clone_to_owned()?.into())?;
    let original = mem::replace(socket, copy).into_std()?;
    *socket = TcpStream::from_std(original)?;
    Ok(())
}
