use super::*;
use proptest::prelude::*;
use simple_dns::ResourceRecord;
use simple_dns::rdata::SRV;
use tokio::net::TcpListener;

/// Builds the response from a mock name server with two services.
fn reply(query: &[u8]) -> Vec<u8> {
    let mut reply = Packet::parse(query).unwrap().into_reply();
    let name = reply.questions[0].qname.clone();
    let records: Vec<(u16, u16)> = match &*name.to_string() {
        "_skein._tcp.db.example" => vec![(2, 7001), (1, 7002), (1, 0)],
        "_many._tcp.db.example" => (0..100).map(|n| (100 - n, 7000 + n)).collect(),
        _ => Vec::new(),
    };
    if records.is_empty() {
        *reply.rcode_mut() = RCODE::NameError;
    }
    for (priority, port) in records {
        let srv = SRV { priority, weight: 0, port, target: Name::new_unchecked("127.0.0.1") };
        reply.answers.push(ResourceRecord::new(name.clone(), CLASS::IN, 30, RData::SRV(srv)));
    }
    reply.build_bytes_vec_compressed().unwrap()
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
                reply.truncate(512);
                reply[2] |= 2;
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
    let resolver = Resolver { servers, search: vec!["other".into(), "example".into()], ndots: 5 };
    Ok(resolver.addresses(name).await?.iter().map(SocketAddr::port).collect())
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
async fn a_silent_name_server_is_passed_over_or_named() {
    let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let (silent, server) = (silent.local_addr().unwrap(), name_server().await);
    let (second, none) =
        tokio::join!(ports(vec![silent, server], "_skein._tcp.db"), ports(vec![silent], "_skein._tcp.db"));
    assert_eq!(second, Ok(vec![7002, 7001]));
    assert!(none.unwrap_err().contains("name server 127.0.0.1: the DNS lookup timed out"));
}

#[test]
fn resolv_conf_gives_servers_and_the_order_of_names() {
    let conf = "# nameserver 10.0.0.9\nnameserver 10.0.0.1 # first\nnameserver fd00::1\nnameserver\n\
                search a.local. b.local\noptions edns0 ndots:2\n";
    let resolver = Resolver::parse(conf);
    assert_eq!(resolver.servers, ["10.0.0.1:53".parse().unwrap(), "[fd00::1]:53".parse().unwrap()]);
    assert_eq!(resolver.candidates("x.y"), ["x.y.a.local", "x.y.b.local", "x.y"]);
    assert_eq!(resolver.candidates("x.y.z"), ["x.y.z", "x.y.z.a.local", "x.y.z.b.local"]);
    assert_eq!(Resolver::parse("").servers, ["127.0.0.1:53".parse().unwrap()]);
}

#[test]
fn a_service_name_has_a_dot_and_no_port() {
    assert!(["_skein._tcp.db.example", "skein.service.consul."].into_iter().all(is_service_name));
    for other in ["db1", "db1.example:6278", "10.0.0.1", "::1", "a..b", "a b.c", "1=a.b", ""] {
        assert!(!is_service_name(other), "{other}");
    }
}

proptest! {
    #[test]
    fn a_damaged_answer_causes_no_panic(changes in proptest::collection::vec(any::<(usize, u8)>(), 1..6)) {
        let mut query = Packet::new_query(1);
        let name = Name::new_unchecked("_skein._tcp.db.example");
        query.questions.push(Question::new(name, TYPE::SRV.into(), CLASS::IN.into(), false));
        let mut reply = reply(&query.build_bytes_vec().unwrap());
        let len = reply.len();
        changes.iter().for_each(|(at, byte)| reply[at % len] = *byte);
        let _ = (targets_in(&reply), targets_in(&reply[..changes[0].0 % len]));
    }
}
