//! A benchmark target for one or more Skein servers. Either each client has its own HTTP/1.1
//! connection and sends one request at a time, or the clients share a few connections.
//!
//! HTTP/1.1 uses sockets directly. A general-purpose HTTP client needs several more microseconds
//! per request, which takes CPU time away from the server under test on the same machine.
//! [`crate::cell`] uses the general-purpose client.

use crate::drive::{Client, Target};
use crate::error::BenchError;
use crate::fill::Fill;
use crate::request::{Key, Requests};
use crate::response::{Head, ResponseReader};
use crate::shared::Shared;
use crate::tally::{Done, Failure, Outcome};
use crate::workload::{Op, Values};
use http2::Http2Connection;
use skein_client::{Address, Connector, SharedConnection, Socket, Token};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

mod http2;

/// The protocol between the clients and a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Protocol {
    /// HTTP/1.1, with one connection per client
    Http1,
    /// HTTP/2 with prior knowledge and without TLS, multiplexed
    Http2,
    /// Skein's multiplexed protocol, `skein-shared`. Full scans use HTTP/1.1
    Shared,
}

/// Size of the read buffer in bytes. A scan arrives in pieces of up to this size.
const BUFFER_BYTES: usize = 64 << 10;
const _: () = assert!(crate::response::HEAD_BYTES_MAX < BUFFER_BYTES, "a whole head has to fit");

/// Pause after a failed connection attempt. Without it, a client would try a dead server a million
/// times per second.
const RECONNECT_PAUSE: Duration = Duration::from_millis(10);

/// The servers in a cell and the table to benchmark. Clients are spread evenly across the servers,
/// and fail over to the next server if theirs is unreachable.
#[derive(Clone, Debug)]
pub struct HttpTarget {
    connector: Connector,
    endpoints: Arc<[Endpoint]>,
    /// The connections for [`Protocol::Shared`].
    shared: Option<Shared<SharedConnection>>,
    /// The connections for [`Protocol::Http2`].
    http2: Option<Shared<Http2Connection>>,
    fill: Fill,
}

/// A server, and a builder for requests to it.
#[derive(Clone, Debug)]
struct Endpoint {
    /// `host:port`.
    address: String,
    requests: Requests,
}

impl HttpTarget {
    /// Resolves the servers at `urls` (`http://HOST[:PORT]`, default port 80). `table` is an ID or
    /// a name.
    ///
    /// # Errors
    ///
    /// Returns [`BenchError::Url`] if a URL is invalid, or [`BenchError::Connect`] if a hostname
    /// cannot be resolved.
    pub async fn resolve(urls: &[String], table: &str) -> Result<Self, BenchError> {
        let mut endpoints = Vec::new();
        for url in urls {
            endpoints.push(Endpoint::resolve(url, table).await?);
        }
        let is_tls = urls.iter().any(|url| url.starts_with("https://"));
        let connector = Connector::from_env(is_tls)
            .map_err(|source| BenchError::Connect { address: urls.join(","), source })?;
        Ok(HttpTarget {
            connector,
            endpoints: endpoints.into(),
            shared: None,
            http2: None,
            fill: Fill::of(table),
        })
    }

    /// A single server at `address`. `host` is the value of the `Host` header, and `table` an ID or
    /// a name.
    pub fn at(address: SocketAddr, host: &str, table: &str) -> Self {
        let endpoints =
            [Endpoint { address: address.to_string(), requests: Requests::new(host, table) }].into();
        HttpTarget {
            connector: Connector::default(),
            endpoints,
            shared: None,
            http2: None,
            fill: Fill::of(table),
        }
    }

    /// Selects the protocol. If it is multiplexed, the clients on each thread share `connections`
    /// connections per server.
    pub fn with_protocol(self, protocol: Protocol, connections: u64) -> Self {
        let addresses: Vec<String> = self.endpoints.iter().map(|endpoint| endpoint.address.clone()).collect();
        HttpTarget {
            shared: (protocol == Protocol::Shared).then(|| Shared::new(&addresses, connections)),
            http2: (protocol == Protocol::Http2).then(|| Shared::new(&addresses, connections)),
            ..self
        }
    }

    /// Sets the number of cohorts in the cell. The default is 1.
    pub fn of_cohorts(mut self, cohorts: usize) -> Self {
        self.fill.cohorts = cohorts.max(1) as u64;
        self
    }

    /// Number of rows per request while filling the table.
    fn batch_rows_max(&self, value_bytes: usize) -> u64 {
        // A request on a shared connection is a single frame, whose size is limited.
        let fits = match &self.shared {
            Some(_) => FRAME_FILL_BYTES_MAX / (value_bytes as u64 + ROW_BYTES),
            None => u64::MAX,
        };
        self.fill.batch_rows_max(value_bytes).min(fits.max(1))
    }

    /// Checks that at least one server accepts connections. Otherwise returns the first error.
    pub(crate) async fn reach(&self) -> Result<(), BenchError> {
        let mut first = None;
        for Endpoint { address, .. } in self.endpoints.iter() {
            match self.connector.connect(address).await {
                Ok(_) => return Ok(()),
                Err(source) => {
                    first.get_or_insert(BenchError::Connect { address: address.to_string(), source });
                }
            }
        }
        first.map_or(Ok(()), Err)
    }
}

impl Endpoint {
    async fn resolve(url: &str, table: &str) -> Result<Endpoint, BenchError> {
        let Address { host_port, is_tls } = Address::parse(url).ok_or_else(|| BenchError::Url {
            url: url.to_owned(),
            reason: "it should look like http://127.0.0.1:7070".to_owned(),
        })?;
        let connect = |source| BenchError::Connect { address: host_port.clone(), source };
        let resolved = tokio::net::lookup_host(&host_port)
            .await
            .map_err(connect)?
            .next()
            .ok_or_else(|| connect(io::Error::other("the name has no address")))?;
        // TLS needs the hostname to verify the certificate.
        let address = if is_tls { host_port.clone() } else { resolved.to_string() };
        Ok(Endpoint { address, requests: Requests::new(&host_port, table) })
    }
}

impl Target for HttpTarget {
    type Client = HttpClient;

    async fn connect(&self, number: u64) -> Result<HttpClient, BenchError> {
        let endpoint = (number % self.endpoints.len().max(1) as u64) as usize;
        let Some(Endpoint { address, .. }) = self.endpoints.get(endpoint) else {
            return Err(BenchError::Url {
                url: String::new(),
                reason: "there is no server in it".to_owned(),
            });
        };
        let failed = |source| BenchError::Connect { address: address.to_string(), source };
        let http2 = match &self.http2 {
            Some(connections) => Some(connections.get(number, Http2Connection::open).await?),
            None => None,
        };
        let (shared, connection) = match &self.shared {
            Some(shared) => {
                let open = async |address: String| {
                    SharedConnection::open(&self.connector, &address, Token::from_env().as_ref()).await
                };
                (Some(shared.get(number, open).await?), None)
            }
            None if http2.is_some() => (None, None),
            None => (None, Some(self.connector.connect(address).await.map_err(failed)?)),
        };
        Ok(HttpClient {
            target: self.clone(),
            endpoint,
            number,
            shared,
            http2,
            connection,
            out: Vec::new(),
            body: Vec::new(),
            buffer: vec![0; BUFFER_BYTES],
            own_time: None,
        })
    }

    fn fill_rows_max(&self, value_bytes: usize) -> u64 {
        self.fill.rows_max(self.batch_rows_max(value_bytes))
    }
}

/// The maximum total size of the rows in one frame when prefilling a table, in bytes. Each row
/// counts as its value plus `ROW_BYTES` of overhead.
const FRAME_FILL_BYTES_MAX: u64 = 96 << 10;
const ROW_BYTES: u64 = 100;

/// A client with reusable buffers and either a dedicated or a shared connection.
#[derive(Debug)]
pub struct HttpClient {
    target: HttpTarget,
    /// Index of the current server. There is at least one.
    endpoint: usize,
    number: u64,
    /// The shared connection, if any. After a failure, the client drops it and uses a dedicated
    /// connection instead.
    shared: Option<SharedConnection>,
    /// The HTTP/2 connection, if any. It is not reopened, so its loss fails all later requests.
    http2: Option<Http2Connection>,
    /// The dedicated connection. It is moved out of this field during a request, so that cancelling
    /// the request also closes the connection.
    connection: Option<Box<dyn Socket>>,
    out: Vec<u8>,
    body: Vec<u8>,
    buffer: Vec<u8>,
    /// Timestamp of the last write to this client's own row, if known.
    own_time: Option<u64>,
}

impl Client for HttpClient {
    async fn perform(&mut self, op: Op, values: &mut Values) -> Outcome {
        match op {
            Op::Get { key } => {
                self.target.endpoints[self.endpoint].requests.get(&mut self.out, Key::Spread(key));
                let mut bytes = 0;
                self.exchange(|piece| bytes += piece.len() as u64).await?;
                if bytes != values.bytes() as u64 {
                    return Err(Failure::Named("wrong value length"));
                }
                Ok(Done { rows: 0, bytes })
            }
            Op::Put { key } => {
                self.target.endpoints[self.endpoint].requests.put(
                    &mut self.out,
                    Key::Spread(key),
                    None,
                    values.next_value(),
                );
                self.exchange(|_| ()).await?;
                Ok(Done::default())
            }
            Op::Pair { keys } => self.send_batch(&keys, values).await,
            Op::Fill { first, count } => {
                let batch = self.target.batch_rows_max(values.bytes());
                for keys in self.target.fill.batches(first..first + count, batch) {
                    self.send_batch(&keys, values).await?;
                }
                Ok(Done::default())
            }
            Op::Conditional => {
                // Clear the timestamp: if this write's outcome is unknown, the next write must be
                // unconditional.
                let condition = self.own_time.take();
                self.target.endpoints[self.endpoint].requests.put(
                    &mut self.out,
                    Key::Own(self.number),
                    condition,
                    values.next_value(),
                );
                self.own_time = self.exchange(|_| ()).await?.value_tx_clock;
                if self.own_time.is_none() {
                    return Err(Failure::Named("no Value-TxClock"));
                }
                Ok(Done::default())
            }
            Op::Range { first, count } => {
                self.target.endpoints[self.endpoint].requests.range(&mut self.out, Key::Spread(first), count);
                let mut done = Done::default();
                self.exchange(|piece| count_rows(&mut done, piece)).await?;
                done.counting(count)
            }
            Op::Scan => {
                self.target.endpoints[self.endpoint].requests.scan(&mut self.out);
                let mut done = Done::default();
                // A scan has no known length, so it cannot use `skein-shared`.
                self.exchange_http(|piece| count_rows(&mut done, piece)).await?;
                Ok(done)
            }
        }
    }
}

impl HttpClient {
    async fn send_batch(&mut self, keys: &[u64], values: &mut Values) -> Outcome {
        let requests = &self.target.endpoints[self.endpoint].requests;
        requests.begin_batch(&mut self.body);
        for key in keys {
            requests.add_to_batch(&mut self.body, Key::Spread(*key), values.next_value());
        }
        requests.end_batch(&mut self.body);
        requests.batch(&mut self.out, &self.body);
        self.exchange(|_| ()).await?;
        Ok(Done::default())
    }

    /// Sends `out` and reads the response, passing its body to `sink`. Any status other than 2xx is
    /// a failure.
    async fn exchange(&mut self, mut sink: impl FnMut(&[u8])) -> Result<Head, Failure> {
        let Some(shared) = &self.shared else { return self.exchange_http(sink).await };
        let Ok(answer) = shared.ask(|out| out.extend_from_slice(&self.out)).await else {
            self.shared = None;
            return Err(Failure::Named("connection lost"));
        };
        match ResponseReader::new().feed(&answer, &mut sink) {
            Ok((used, Some(head))) if used == answer.len() => success(head),
            _ => Err(Failure::Named("malformed response")),
        }
    }

    /// Like [`HttpClient::exchange`], but never uses `skein-shared`. Reconnects if the previous
    /// request left the dedicated connection unusable.
    async fn exchange_http(&mut self, mut sink: impl FnMut(&[u8])) -> Result<Head, Failure> {
        if let Some(connection) = &mut self.http2 {
            if let Ok(head) = connection.exchange(&self.out, sink).await {
                return success(head);
            }
            tokio::time::sleep(RECONNECT_PAUSE).await;
            return Err(Failure::Named("stream or connection lost"));
        }
        let mut stream = match self.connection.take() {
            Some(stream) => stream,
            None => {
                match self.target.connector.connect(&self.target.endpoints[self.endpoint].address).await {
                    Ok(stream) => stream,
                    Err(_) => {
                        self.endpoint = (self.endpoint + 1) % self.target.endpoints.len();
                        tokio::time::sleep(RECONNECT_PAUSE).await;
                        return Err(Failure::Named("cannot connect"));
                    }
                }
            }
        };
        let lost = |_| Failure::Named("connection lost");
        stream.write_all(&self.out).await.map_err(lost)?;
        stream.flush().await.map_err(lost)?;
        let mut reader = ResponseReader::new();
        let mut filled = 0;
        let head = loop {
            let bytes = stream.read(&mut self.buffer[filled..]).await.map_err(lost)?;
            if bytes == 0 {
                match reader.finish() {
                    Ok(Some(head)) if filled == 0 => break head,
                    _ => return Err(Failure::Named("connection lost")),
                }
            }
            filled += bytes;
            let (used, head) = reader
                .feed(&self.buffer[..filled], &mut sink)
                .map_err(|_| Failure::Named("malformed response"))?;
            if let Some(head) = head {
                if used < filled {
                    return Err(Failure::Named("unexpected bytes"));
                }
                break head;
            }
            // Move the unparsed bytes to the front. They can only be incomplete response headers,
            // which never fill the buffer.
            self.buffer.copy_within(used..filled, 0);
            filled -= used;
        };
        if head.reusable {
            self.connection = Some(stream);
        }
        success(head)
    }
}

/// Counts the lines and bytes in a response fragment.
fn count_rows(done: &mut Done, piece: &[u8]) {
    done.rows += memchr::memchr_iter(b'\n', piece).count() as u64;
    done.bytes += piece.len() as u64;
}

fn success(head: Head) -> Result<Head, Failure> {
    if (200..300).contains(&head.status) { Ok(head) } else { Err(Failure::Status(head.status)) }
}

#[cfg(test)]
mod tests;
