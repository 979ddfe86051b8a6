//! A TCP proxy that disturbs large transfers.

use std::{
    io,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

use anyhow::Result;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};

/// A fault strikes once a connection has carried this much in one direction.
const FAULT_OFFSET: usize = 1 << 20;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Fault {
    #[default]
    None,
    CutUpload,
    AlterUpload,
    StallUpload,
    StallDownload,
}

/// Runs until the test's runtime ends.
#[derive(Debug, Default)]
pub(super) struct Proxy {
    pub(super) port: u16,
    fault: Mutex<Fault>,
    has_stalled: AtomicBool,
}

impl Proxy {
    pub(super) async fn start(server_port: u16) -> Result<Arc<Self>> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let proxy = Arc::new(Self { port: listener.local_addr()?.port(), ..Self::default() });
        let shared = Arc::clone(&proxy);
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(Arc::clone(&shared).serve(client, server_port));
            }
        });
        Ok(proxy)
    }

    pub(super) fn set(&self, fault: Fault) {
        *self.fault.lock().expect("not poisoned") = fault;
        self.has_stalled.store(false, Ordering::SeqCst);
    }

    pub(super) fn has_stalled(&self) -> bool {
        self.has_stalled.load(Ordering::SeqCst)
    }

    async fn serve(self: Arc<Self>, mut client: TcpStream, server_port: u16) -> io::Result<()> {
        let mut server = TcpStream::connect(("127.0.0.1", server_port)).await?;
        let ((from_client, to_client), (from_server, to_server)) = (client.split(), server.split());
        tokio::select! {
            result = self.copy(from_client, to_server, true) => result,
            result = self.copy(from_server, to_client, false) => result,
        }
    }

    async fn copy(
        &self,
        mut from: impl AsyncRead + Unpin,
        mut to: impl AsyncWrite + Unpin,
        is_upload: bool,
    ) -> io::Result<()> {
        let (mut buffer, mut offset) = (vec![0; 64 << 10], 0);
        loop {
            let len = from.read(&mut buffer).await?;
            if len == 0 {
                return Ok(());
            }
            if (offset..offset + len).contains(&FAULT_OFFSET) {
                let fault = *self.fault.lock().expect("not poisoned");
                match (fault, is_upload) {
                    (Fault::CutUpload, true) => return Ok(()),
                    (Fault::AlterUpload, true) => buffer[FAULT_OFFSET - offset] ^= 1,
                    (Fault::StallUpload, true) | (Fault::StallDownload, false) => {
                        self.has_stalled.store(true, Ordering::SeqCst);
                        return tokio::io::copy(&mut from, &mut tokio::io::sink()).await.map(drop);
                    }
                    _ => {}
                }
            }
            offset += len;
            to.write_all(&buffer[..len]).await?;
        }
    }
}
