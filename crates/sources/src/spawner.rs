//! Spawns commands that cannot outlive this process.

use std::{
    io,
    sync::{OnceLock, mpsc},
    thread,
};

use tenure_document::flow::{Reason, reason::Code};
use tenure_system::descriptors;
use tokio::{
    process::{Child, Command},
    runtime::Handle,
    sync::oneshot,
};

struct SpawnRequest {
    name: String,
    command: Command,
    runtime: Handle,
    reply: oneshot::Sender<Result<Child, Reason>>,
}

/// Spawns a command in its own process group. The command is killed when the `Child` is dropped, and by the kernel if
/// this process exits for any reason.
///
/// The kernel ties the parent-death signal to the *thread* that spawned the command, and a runtime's threads come and
/// go. All commands are therefore spawned by one thread that never exits. `name` is used in error messages.
pub(crate) async fn spawn(name: &str, mut command: Command) -> Result<Child, Reason> {
    command.kill_on_drop(true).process_group(0);
    prepare(&mut command);
    let (reply, response) = oneshot::channel();
    let order = SpawnRequest { name: name.to_owned(), command, runtime: Handle::current(), reply };
    let gone = || not_started(name, &io::Error::other("the thread that spawns commands has exited"));
    let orders = orders().map_err(|error| not_started(name, &error))?;
    orders.send(order).map_err(|_| gone())?;
    response.await.map_err(|_| gone())?
}

fn not_started(name: &str, error: &io::Error) -> Reason {
    Reason::new(Code::SourceFailed, format!("cannot start the command {name:?}: {error}"))
}

fn orders() -> io::Result<&'static mpsc::Sender<SpawnRequest>> {
    static ORDERS: OnceLock<mpsc::Sender<SpawnRequest>> = OnceLock::new();
    if let Some(orders) = ORDERS.get() {
        return Ok(orders);
    }
    let (orders, taken) = mpsc::channel();
    thread::Builder::new().name("exec-spawner".to_owned()).spawn(move || serve(&taken))?;
    // If two callers race to initialise the sender, only one sender is kept. The thread started by the other caller
    // finds its channel closed and exits.
    Ok(ORDERS.get_or_init(|| orders))
}

fn serve(orders: &mpsc::Receiver<SpawnRequest>) {
    for SpawnRequest { name, mut command, runtime, reply } in orders {
        let _entered = runtime.enter();
        let started = descriptors::room().and_then(|()| command.spawn().map_err(|error| not_started(&name, &error)));
        // If the caller has gone, the child is dropped here, which kills it.
        let _unwanted = reply.send(started);
    }
}

#[cfg(target_os = "linux")]
#[allow(unsafe_code, reason = "there is no safe way to set a child's death signal and limits")]
fn prepare(command: &mut Command) {
    use rustix::process::{Resource, Signal, getpid, getppid, set_parent_process_death_signal, setrlimit};

    let (parent, limit) = (getpid(), descriptors::inherited_limit());
    let tie = move || {
        if let Some(limit) = limit {
            setrlimit(Resource::Nofile, limit)?;
        }
        set_parent_process_death_signal(Some(Signal::KILL))?;
        // The parent may have exited before the death signal was set.
        if getppid() == Some(parent) { Ok(()) } else { Err(io::ErrorKind::NotFound.into()) }
    };
    // SAFETY: between fork and exec only async-signal-safe work is allowed. The closure makes three
    // system calls and one comparison; it allocates nothing and takes no lock.
    unsafe { command.pre_exec(tie) };
}

#[cfg(not(target_os = "linux"))]
fn prepare(_command: &mut Command) {}
