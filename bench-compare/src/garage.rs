//! The Garage benchmark target, accessed through K2V, its key-value API (HTTP with signed
//! requests). The licence of Garage's client library would extend to this program, so the few
//! requests needed are implemented here.
//!
//! K2V does not order writes. A write without a prior read adds a sibling value, and all siblings
//! must be kept. The benchmark therefore reads a row before each put, as an application would need
//! to. Reads are quorum reads, so a write in progress may be invisible, or visible to one read but
//! not to a later read.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use hmac::{Hmac, KeyInit, Mac};
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use sha2::{Digest, Sha256};
use skein_bench::request::Key;
use skein_bench::shared::unreachable;
use skein_bench::tally::Done;
use skein_bench::{BenchError, Client, Failure, Op, Outcome, Target, Values, Workload};
use std::error::Error;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::SystemTime;
use tokio::net::TcpStream;

/// The bucket and access key created by the `run` script.
const BUCKET: &str = "/bench";
const KEY_ID: &str = "GK000000000000000000000001";
const SECRET: &str = "0101010101010101010101010101010101010101010101010101010101010101";

/// The partition key for all rows. K2V sorts rows within a partition.
const PARTITION: &str = "rows";
const ROWS: &str = "/bench/rows";
/// The header that identifies the version returned by a read.
const TOKEN: &str = "x-garage-causality-token";
/// Rows per request during the initial load.
const FILL_ROWS: u64 = 500;

/// The servers of one Garage cluster.
#[derive(Clone)]
pub struct GarageTarget {
    urls: Arc<[String]>,
}

impl GarageTarget {
    /// The supported workloads. Garage has neither conditional writes nor transactions.
    pub const ASKED: &[Workload] = &[
        Workload::Put,
        Workload::Get,
        Workload::Mixed,
        Workload::Range,
        Workload::YcsbA,
        Workload::YcsbB,
        Workload::YcsbC,
        Workload::YcsbD,
        Workload::YcsbE,
        Workload::YcsbF,
    ];

    /// Targets the servers at `urls` (`http://HOST:PORT`). Clients are assigned round-robin, each
    /// with its own connection.
    pub fn new(urls: &[String]) -> Self {
        GarageTarget { urls: urls.into() }
    }
}

impl Target for GarageTarget {
    type Client = GarageClient;

    async fn connect(&self, number: u64) -> Result<GarageClient, BenchError> {
        let url = &self.urls[number as usize % self.urls.len().max(1)];
        let host = url.trim_start_matches("http://").trim_end_matches('/').to_owned();
        let sender = open(&host).await.map_err(|error| unreachable(url, error))?;
        Ok(GarageClient { host, sender, signer: Signer::default() })
    }

    fn fill_rows_max(&self, _value_bytes: usize) -> u64 {
        FILL_ROWS
    }
}

type Sender = SendRequest<Full<Bytes>>;

async fn open(host: &str) -> Result<Sender, Box<dyn Error + Send + Sync>> {
    let stream = TcpStream::connect(host).await?;
    stream.set_nodelay(true)?;
    let (sender, connection) = handshake(TokioIo::new(stream)).await?;
    // The connection task exits when the request sender is dropped. Its result can be ignored,
    // because the sender also reports connection errors.
    tokio::spawn(connection);
    Ok(sender)
}

/// Signs requests with AWS Signature Version 4, deriving each day's key only once.
#[derive(Default)]
struct Signer {
    day: String,
    key: Vec<u8>,
}

fn mac(key: &[u8], text: &str) -> Vec<u8> {
    let mut mac = <Hmac<Sha256> as KeyInit>::new_from_slice(key).expect("it takes keys of any length");
    mac.update(text.as_bytes());
    mac.finalize().into_bytes().to_vec()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::with_capacity(2 * bytes.len()), |mut out, byte| {
        let _ = write!(out, "{byte:02x}");
        out
    })
}

impl Signer {
    /// Returns the body hash, the timestamp and the authorisation header.
    fn sign(&mut self, method: &Method, host: &str, path: &str, query: &str, body: &[u8]) -> [String; 3] {
        let now = humantime::format_rfc3339_seconds(SystemTime::now()).to_string().replace(['-', ':'], "");
        let (day, hash) = (&now[..8], hex(&Sha256::digest(body)));
        if self.day != day {
            let secret = format!("AWS4{SECRET}");
            self.key = [day, "garage", "k2v", "aws4_request"]
                .into_iter()
                .fold(secret.into_bytes(), |key, text| mac(&key, text));
            self.day = day.to_owned();
        }
        let signed = "host;x-amz-content-sha256;x-amz-date";
        let canonical = format!(
            "{method}\n{path}\n{query}\nhost:{host}\nx-amz-content-sha256:{hash}\nx-amz-date:{now}\n\n{signed}\n{hash}"
        );
        let scope = format!("{day}/garage/k2v/aws4_request");
        let what = format!("AWS4-HMAC-SHA256\n{now}\n{scope}\n{}", hex(&Sha256::digest(canonical)));
        let signature = hex(&mac(&self.key, &what));
        let authorization = format!(
            "AWS4-HMAC-SHA256 Credential={KEY_ID}/{scope}, SignedHeaders={signed}, Signature={signature}"
        );
        [hash, now, authorization]
    }
}

/// The result of searching one partition.
#[derive(Deserialize)]
struct Found {
    items: Vec<Item>,
}

#[derive(Deserialize)]
struct Item {
    v: Vec<Option<String>>,
}

/// A benchmark client with a dedicated connection.
pub struct GarageClient {
    host: String,
    sender: Sender,
    signer: Signer,
}

impl GarageClient {
    /// Sends a request and reads the whole response.
    async fn ask(
        &mut self,
        (method, path, query): (Method, &str, &str),
        headers: &[(&str, &str)],
        body: Bytes,
    ) -> Result<Response<Bytes>, Failure> {
        let lost = |_| Failure::Named("lost");
        if self.sender.is_closed() {
            self.sender = open(&self.host).await.map_err(|_| Failure::Named("not connected"))?;
        }
        self.sender.ready().await.map_err(lost)?;
        let [hash, now, authorization] = self.signer.sign(&method, &self.host, path, query, &body);
        let mut request = Request::builder()
            .method(method)
            .uri(format!("{path}?{query}"))
            .header("host", &self.host)
            .header("x-amz-content-sha256", hash)
            .header("x-amz-date", now)
            .header("authorization", authorization);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let request = request.body(Full::new(body)).map_err(|_| Failure::Named("no request"))?;
        let (head, body) = self.sender.send_request(request).await.map_err(lost)?.into_parts();
        let body = body.collect().await.map_err(lost)?.to_bytes();
        match head.status.as_u16() {
            200..300 | 404 => Ok(Response::from_parts(head, body)),
            _ => Err(Failure::Named("refused")),
        }
    }

    /// Returns the row, or a 404 response.
    async fn read(&mut self, key: &str) -> Result<Response<Bytes>, Failure> {
        let query = format!("sort_key={key}");
        // Request JSON, because the row may have several values.
        self.ask((Method::GET, ROWS, &query), &[("accept", "application/json")], Bytes::new()).await
    }

    async fn put(&mut self, key: &str, value: Bytes) -> Result<(), Failure> {
        let before = self.read(key).await?;
        let token = before.headers().get(TOKEN).and_then(|token| token.to_str().ok());
        let headers: Vec<(&str, &str)> = token.map(|token| (TOKEN, token)).into_iter().collect();
        self.ask((Method::PUT, ROWS, &format!("sort_key={key}")), &headers, value).await.map(drop)
    }
}

fn spell(row: u64) -> String {
    String::from_utf8_lossy(&Key::Spread(row).spell()).into_owned()
}

/// Decodes the first of a row's Base64-encoded values, checks that it is `expected` bytes long, and
/// returns that length.
fn measure(values: &[Option<String>], expected: usize) -> Result<u64, Failure> {
    let value = values.iter().flatten().next().ok_or(Failure::Named("no such key"))?;
    match BASE64.decode(value) {
        Ok(value) if value.len() == expected => Ok(expected as u64),
        _ => Err(Failure::Named("wrong value length")),
    }
}

impl Client for GarageClient {
    async fn perform(&mut self, op: Op, values: &mut Values) -> Outcome {
        match op {
            Op::Put { key } => {
                let value = Bytes::copy_from_slice(values.next_value());
                self.put(&spell(key), value).await?;
                Ok(Done::default())
            }
            Op::Get { key } => {
                let response = self.read(&spell(key)).await?;
                let found: Vec<Option<String>> =
                    serde_json::from_slice(response.body()).map_err(|_| Failure::Named("no such key"))?;
                Ok(Done { rows: 0, bytes: measure(&found, values.bytes())? })
            }
            Op::Range { first, count } => {
                let search =
                    serde_json::json!([{ "partitionKey": PARTITION, "start": spell(first), "limit": count }]);
                let body = Bytes::from(search.to_string());
                let response = self.ask((Method::POST, BUCKET, "search="), &[], body).await?;
                let found: Vec<Found> =
                    serde_json::from_slice(response.body()).map_err(|_| Failure::Named("not understood"))?;
                let mut done = Done::default();
                for item in found.iter().flat_map(|found| &found.items) {
                    done.rows += 1;
                    done.bytes += measure(&item.v, values.bytes())?;
                }
                if done.rows == count { Ok(done) } else { Err(Failure::Named("rows missing")) }
            }
            Op::Fill { first, count } => {
                let rows: Vec<_> = (first..first + count)
                    .map(|row| {
                        let value = BASE64.encode(values.next_value());
                        serde_json::json!({ "pk": PARTITION, "sk": spell(row), "ct": null, "v": value })
                    })
                    .collect();
                let body = Bytes::from(serde_json::Value::from(rows).to_string());
                self.ask((Method::POST, BUCKET, ""), &[], body).await?;
                Ok(Done::default())
            }
            Op::Pair { .. } | Op::Conditional | Op::Scan => Err(Failure::Named("not asked of Garage")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_key_of_a_day_is_that_of_amazons_example() {
        // The test vector comes from AWS's "Examples of how to derive a signing key for Signature
        // Version 4".
        let steps = ["20120215", "us-east-1", "iam", "aws4_request"];
        let secret = b"AWS4wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY".to_vec();
        let key = steps.into_iter().fold(secret, |key, text| mac(&key, text));
        assert_eq!(hex(&key), "f4780e2d9f65fa895f9c67b32ce1baf0b0d8a43505a000a1a9e090d414db404d");
    }
}
