use super::*;
use hickory_resolver::config::NameServerConfig;
use hickory_resolver::proto::op::{Message, ResponseCode};
use hickory_resolver::proto::rr::Record;
use hickory_resolver::proto::rr::rdata::SRV;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, UdpSocket};

/// Builds the response from a mock name server with two services.
fn reply(query: &[u8]) -> Vec<u8> {
    let mut reply = Message::from_vec(query).unwrap().into_response();
    let name = reply.queries[0].name().clone();
    let records: Vec<(u16, u16)> = match &*name.to_string() {
        "_skein._tcp.db.cluster.local." => vec![(2, 7001), (1, 7002), (1, 0)],
        "_many._tcp.db.example." => (0..100).map(|n| (100 - n, 7000 + n)).collect(),
        _ => Vec::new(),
    };
    if records.is_empty() {
        reply.metadata.response_code = ResponseCode::NXDomain;
    }
    for (priority, port) in records {
        let srv = SRV::new(priority, 0, port, "127.0.0.1.".parse().unwrap());
        reply.answers.push(Record::from_rdata(name.clone(), 30, RData::SRV(srv)));
    }
    reply.to_vec().unwrap()
}

/// Starts the mock name server. Over UDP, it first sends a response with the wrong ID, and it
/// truncates long responses.
async fn name_server() -> SocketAddr {
    let mut sockets = None;
    for _ in 0..100 {
        let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
        if let Ok(udp) = UdpSocket::bind(tcp.local_addr().unwrap()).await {
            sockets = Some((tcp, udp));
            break;
        }
    }
    let (tcp, udp) = sockets.unwrap();
    let addr = tcp.local_addr().unwrap();
    tokio::spawn(async move {
        let mut query = [0; 512];
        while let Ok((len, from)) = udp.recv_from(&mut query).await {
            let mut reply = reply(&query[..len]);
            if 512 < reply.len() {
                reply = Message::from_vec(&reply).unwrap().truncate().to_vec().unwrap();
            }
            udp.send_to(&[!reply[0], reply[1]], from).await.unwrap();
            udp.send_to(&reply, from).await.unwrap();
        }
    });
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = tcp.accept().await {
            let mut query = vec![0; stream.read_u16().await.unwrap().into()];
            stream.read_exact(&mut query).await.unwrap();
            let reply = reply(&query);
            stream.write_u16(reply.len() as u16).await.unwrap();
            stream.write_all(&reply).await.unwrap();
        }
    });
    addr
}

async fn ports(servers: Vec<SocketAddr>, name: &str) -> Result<Vec<u16>, String> {
    let servers = servers.iter().map(|addr| {
        let mut server = NameServerConfig::udp_and_tcp(addr.ip());
        server.connections.iter_mut().for_each(|connection| connection.port = addr.port());
        server
    });
    let search = ["other", "cluster.local"].map(|domain| domain.parse().unwrap());
    let mut options = ResolverOpts::default();
    options.ndots = 5;
    let resolver = resolver(ResolverConfig::from_parts(None, search.into(), servers.collect()), options);
    Ok(service_addresses(&resolver.unwrap(), name).await?.iter().map(SocketAddr::port).collect())
}

#[tokio::test]
async fn records_are_found_in_the_search_domains_in_the_order_of_their_priority() {
    let server = name_server().await;
    assert_eq!(ports(vec![server], "_skein._tcp.db").await, Ok(vec![7002, 7001]));
    assert!(ports(vec![server], "_skein._tcp.db.").await.unwrap_err().contains("no SRV records"));
}

#[tokio::test]
async fn a_truncated_answer_is_asked_for_again_over_tcp() {
    let found = ports(vec![name_server().await], "_many._tcp.db.example.").await;
    assert_eq!(found, Ok((7084..7100).rev().collect()));
}

#[tokio::test]
async fn a_silent_name_server_is_passed_over_or_reported() {
    let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let (silent, server) = (silent.local_addr().unwrap(), name_server().await);
    let (second, none) =
        tokio::join!(ports(vec![silent, server], "_skein._tcp.db"), ports(vec![silent], "_skein._tcp.db"));
    assert_eq!(second, Ok(vec![7002, 7001]));
    assert!(none.unwrap_err().contains("the DNS lookup failed: request timed out"));
}

#[tokio::test]
async fn a_name_server_that_denies_the_name_does_not_hide_another() {
    let public = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let servers = vec![public.local_addr().unwrap(), name_server().await];
    let deny = async {
        let mut query = [0; 512];
        let (len, from) = public.recv_from(&mut query).await.unwrap();
        let mut reply = Message::from_vec(&query[..len]).unwrap().into_response();
        reply.metadata.response_code = ResponseCode::NXDomain;
        public.send_to(&reply.to_vec().unwrap(), from).await.unwrap();
    };
    // The denial arrives first, because the other response needs a second round trip over TCP.
    let (found, ()) = tokio::join!(ports(servers, "_many._tcp.db.example."), deny);
    assert_eq!(found.unwrap().len(), TARGETS_MAX);
}

#[test]
fn a_service_name_has_a_dot_and_no_port() {
    assert!(["_skein._tcp.db.example", "skein.service.consul."].into_iter().all(is_service_name));
    for other in ["db1", "db1.example:6278", "10.0.0.1", "::1", "a..b", "a b.c", "1=a.b", ""] {
        assert!(!is_service_name(other), "{other}");
    }
}
