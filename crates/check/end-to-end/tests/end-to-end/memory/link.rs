//! A TCP relay that makes clients slow, distant or frozen.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

/// Half the round trip of a distant client.
const ONE_WAY_DELAY: Duration = Duration::from_millis(30);
/// Bytes after which one direction of a connection freezes, usually within a message.
const BYTES_BEFORE_FREEZE: usize = 200_000;

/// The network between a client and the member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClientLink {
    Direct,
    Distant,
    /// The rate applies to each direction of each connection.
    Slow {
        bytes_per_second: usize,
    },
    Frozen,
}

impl ClientLink {
    /// Returns an endpoint that leads to `member` over this link, for as long as the runtime lives.
    /// A frozen link resumes when `is_thawed` is set.
    pub(super) async fn open(self, member: String, is_thawed: watch::Receiver<bool>) -> String {
        if self == ClientLink::Direct {
            return member;
        }

        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a loopback port is free");
        let endpoint = listener.local_addr().expect("the listener is bound").to_string();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(self.relay(client, member.clone(), is_thawed.clone()));
            }
        });
        endpoint
    }

    async fn relay(
        self,
        mut client: TcpStream,
        member: String,
        is_thawed: watch::Receiver<bool>,
    ) -> io::Result<()> {
        let mut member = TcpStream::connect(member).await?;
        client.set_nodelay(true)?;
        member.set_nodelay(true)?;

        let (client_reader, client_writer) = client.split();
        let (member_reader, member_writer) = member.split();
        tokio::select! {
            result = self.forward(client_reader, member_writer, is_thawed.clone()) => result,
            result = self.forward(member_reader, client_writer, is_thawed) => result,
        }
    }

    async fn forward(
        self,
        mut reader: ReadHalf<'_>,
        mut writer: WriteHalf<'_>,
        mut is_thawed: watch::Receiver<bool>,
    ) -> io::Result<()> {
        let (sender, mut in_flight) = mpsc::channel(256);
        let receive = async move {
            let mut buffer = vec![0; 64 << 10];
            let mut total_bytes = 0;
            while let Ok(len @ 1..) = reader.read(&mut buffer).await {
                let read_time = Instant::now();
                sender.send((read_time, buffer[..len].to_vec())).await.map_err(io::Error::other)?;
                total_bytes += len;

                match self {
                    ClientLink::Slow { bytes_per_second } => {
                        let seconds = len as f64 / bytes_per_second as f64;
                        sleep_until(read_time + Duration::from_secs_f64(seconds)).await;
                    }
                    ClientLink::Frozen if total_bytes > BYTES_BEFORE_FREEZE => {
                        is_thawed.wait_for(|value| *value).await.map_err(io::Error::other)?;
                    }
                    _ => {}
                }
            }
            Ok(())
        };

        let deliver = async move {
            while let Some((read_time, chunk)) = in_flight.recv().await {
                if self == ClientLink::Distant {
                    sleep_until(read_time + ONE_WAY_DELAY).await;
                }
                writer.write_all(&chunk).await?;
            }
            Ok(())
        };
        tokio::try_join!(receive, deliver).map(drop)
    }
}
