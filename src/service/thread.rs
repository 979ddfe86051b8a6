//! A dedicated thread for the embedding application's clients.
//!
//! Responses and watch events wake their tasks from this thread, so a busy application cannot stall
//! consensus.

use std::{io, thread};

use tokio::{runtime::Handle, sync::oneshot};

use super::Service;

/// A running client thread. It exits when the member stops or this is dropped, and drops its tasks.
#[derive(Debug)]
pub(crate) struct ClientThread {
    runtime: Handle,
    stop: oneshot::Sender<()>,
    thread: thread::JoinHandle<()>,
}

impl ClientThread {
    pub(crate) fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// Stops the thread and waits until it has exited.
    pub(crate) async fn stop(self) {
        let Self { stop, thread, .. } = self;
        drop(stop);
        if let Ok(Err(_)) = tokio::task::spawn_blocking(move || thread.join()).await {
            tracing::error!("in-process client thread panicked");
        }
    }
}

impl Service {
    /// Returns a client served by a new thread. Its calls complete only while that thread runs.
    pub(crate) fn spawn_thread(&self) -> io::Result<(Self, ClientThread)> {
        let client = self.fork();
        let (driver, dispatcher) = (client.submitter().drive(), client.dispatcher().clone());
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
        let (handle, (stop, stopped)) = (runtime.handle().clone(), oneshot::channel());
        let run = move || {
            runtime.block_on(async {
                let dispatching = async {
                    dispatcher.run().await;
                    // Responses may still be pending.
                    std::future::pending::<()>().await;
                };
                tokio::select! {
                    () = driver => {}
                    () = dispatching => {}
                    _ = stopped => {}
                }
            });
        };
        let thread = self.node.config().platform.spawn("tripod-clients", Box::new(run))?;
        Ok((client, ClientThread { runtime: handle, stop, thread }))
    }
}

#[cfg(test)]
mod tests {
    use std::{
        pin::pin,
        sync::{Arc, mpsc},
        task::{Context, Wake, Waker},
        thread,
        time::Duration,
    };

    use crate::Tripod;

    /// A waker that reports the name of the waking thread.
    struct ThreadNameWaker(mpsc::Sender<Option<String>>);

    impl Wake for ThreadNameWaker {
        fn wake(self: Arc<Self>) {
            drop(self.0.send(thread::current().name().map(str::to_owned)));
        }
    }

    #[tokio::test]
    async fn wakes_callers_from_client_thread() {
        let tripod = Tripod::builder().in_memory().start().await.unwrap();
        let woken_by = (0..100).find_map(|_| {
            let (sender, receiver) = mpsc::channel();
            let waker = Waker::from(Arc::new(ThreadNameWaker(sender)));
            let put = pin!(tripod.client().set("k", "v"));
            // If the response is already available, there is no wakeup.
            let is_pending = put.poll(&mut Context::from_waker(&waker)).is_pending();
            is_pending.then(|| receiver.recv_timeout(Duration::from_secs(30)).unwrap())
        });
        assert_eq!(woken_by.flatten().as_deref(), Some("tripod-clients"));
        // Shutdown joins the thread.
        tripod.shutdown().await.unwrap();
    }
}
