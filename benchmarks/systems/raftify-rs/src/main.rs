//! A node of raftify for Rust. benchmarks/process.py describes the protocol.
use async_trait::async_trait;
use raftify::{
    raft::logger::Slogger, AbstractLogEntry, AbstractStateMachine, ConfigBuilder, HeedStorage,
    InitialRole, Peer, Peers, Raft, RaftConfig, Result,
};
use serde_json::{json, Value};
use std::{
    collections::HashMap,
    sync::{
        atomic::{AtomicU64, Ordering},
        Arc,
    },
    time::{Duration, Instant},
};

type Node = Raft<Log, HeedStorage, Counter>;

#[derive(Clone, Debug)]
struct Log(Vec<u8>);
impl AbstractLogEntry for Log {
    fn encode(&self) -> Result<Vec<u8>> {
        Ok(self.0.clone())
    }
    fn decode(b: &[u8]) -> Result<Self> {
        Ok(Log(b.to_vec()))
    }
}

#[derive(Clone, Debug, Default)]
struct Counter(Arc<AtomicU64>);
#[async_trait]
impl AbstractStateMachine for Counter {
    async fn apply(&mut self, _: Vec<u8>) -> Result<Vec<u8>> {
        self.0.fetch_add(1, Ordering::Relaxed);
        Ok(vec![])
    }
    async fn snapshot(&self) -> Result<Vec<u8>> {
        Ok(vec![])
    }
    async fn restore(&mut self, _: Vec<u8>) -> Result<()> {
        Ok(())
    }
    fn encode(&self) -> Result<Vec<u8>> {
        Ok(vec![])
    }
    fn decode(_: &[u8]) -> Result<Self> {
        Ok(Self::default())
    }
}

/// Measures in the same way as `run_round` in benchmarks/load.py.
async fn run_round(node: &Node, in_flight: usize, mut seconds: f64) -> Value {
    let start = Instant::now();
    let end = start + Duration::from_secs_f64(seconds);
    let mut workers = tokio::task::JoinSet::new();
    for _ in 0..in_flight {
        let node = node.clone();
        workers.spawn(async move {
            let mut latencies = vec![];
            let mut started = Instant::now();
            while latencies.is_empty() || started < end {
                node.propose((0..100).collect()).await.unwrap();
                let returned = Instant::now();
                latencies.push(returned - started);
                started = returned;
            }
            latencies
        });
    }
    let mut by_worker = workers.join_all().await;
    let late = by_worker.iter_mut().filter_map(Vec::pop).collect();
    let mut latencies = by_worker.concat();
    let acknowledged = latencies.len() + in_flight;
    if latencies.is_empty() {
        (latencies, seconds) = (late, start.elapsed().as_secs_f64());
    }
    latencies.sort();
    let count = latencies.len() as f64;
    let percentile =
        |fraction: f64| 1000.0 * latencies[(fraction * count).ceil() as usize - 1].as_secs_f64();
    json!({
        "per_second": count / seconds, "p50_ms": percentile(0.5), "p99_ms": percentile(0.99),
        "acknowledged": acknowledged,
    })
}

fn cpu_seconds() -> f64 {
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    unsafe { libc::clock_gettime(libc::CLOCK_PROCESS_CPUTIME_ID, &mut time) };
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

fn create_node(setup: &Value, writes: Counter) -> Node {
    let id = setup["index"].as_u64().unwrap() + 1;
    let addresses: Vec<String> = serde_json::from_value(setup["addresses"].clone()).unwrap();
    let directory = setup["directory"].as_str().unwrap();
    let mut peers = HashMap::new();
    for (member, address) in (1..).zip(&addresses) {
        let role = if member == 1 {
            InitialRole::Leader
        } else {
            InitialRole::Voter
        };
        peers.insert(member, Peer::new(address.as_str(), role, None));
    }
    let logger = Arc::new(Slogger {
        slog: slog::Logger::root(slog::Discard, slog::o!()),
    });
    let mut raft_config = RaftConfig {
        id,
        election_tick: 10,
        heartbeat_tick: 3,
        ..Default::default()
    };
    if std::env::args().any(|argument| argument == "large-batches") {
        // By default, a message has one entry, and each commit causes further messages.
        raft_config.max_size_per_msg = 1 << 20;
        raft_config.batch_append = true;
        raft_config.skip_bcast_commit = true;
    }
    let config = ConfigBuilder::new()
        .log_dir(directory.to_owned())
        .raft_config(raft_config)
        .initial_peers(Peers {
            inner: peers,
            client_tls_config: None,
        })
        .build();
    let storage = HeedStorage::create(directory, &config, logger.clone()).unwrap();
    let address = addresses[id as usize - 1].as_str();
    Raft::bootstrap(id, address, storage, writes, config, logger).unwrap()
}

#[tokio::main]
async fn main() {
    let setup = serde_json::from_str(&std::env::args().last().unwrap()).unwrap();
    let writes = Counter::default();
    let node = create_node(&setup, writes.clone());
    tokio::spawn(node.clone().run());
    // The main thread runs no other task, so it can block.
    for line in std::io::stdin().lines() {
        let (number, command, arguments): (u64, String, Vec<f64>) =
            serde_json::from_str(&line.unwrap()).unwrap();
        let result = match command.as_str() {
            // The id of the leader is used as the term. It also shows a change of the leader.
            "state" => json!({
                "leader": node.is_leader().await.unwrap(),
                "term": node.get_leader_id().await.unwrap(),
                "writes": writes.0.load(Ordering::Relaxed),
            }),
            "write" => run_round(&node, arguments[0] as usize, arguments[1]).await,
            "cpu" => json!(cpu_seconds()),
            _ => panic!("unknown command: {command}"),
        };
        println!("{}", json!([number, result, null]));
    }
    std::process::exit(0);
}
