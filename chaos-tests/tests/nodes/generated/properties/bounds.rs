//! Bounds: under a load far above its budgets, a node stays within them, serves a quiet app, and afterwards returns to
//! where it was.

use std::{fs, time::Duration};

use futures_util::{StreamExt as _, future::join_all, stream};
use tokio::time::{Instant, sleep};

use super::{Finding, Property, prediction};
use crate::generated::{
    case::{Case, Exchange, Load, Method, Resource},
    catalog::Setup,
    lab::{Budget, Lab, Plan},
    script::Users,
    session::{Session, set},
};

const MEMORY_BYTES: u64 = 96 << 20;
const OPEN_FILES: u64 = 512;
pub(in crate::generated) const BUDGET: Budget =
    Budget { memory_bytes: MEMORY_BYTES, open_files: Some(OPEN_FILES) };
/// Connections that the features keep open on purpose: warm ones, and those of checks.
const IDLE_SOCKETS_MAX: usize = 24;
const BODY_BYTES: usize = 4_000_000;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);
/// A load has had its full effect when the node has not grown for this long.
const SETTLED: Duration = Duration::from_secs(2);
const LOAD_TIME_MAX: Duration = Duration::from_secs(20);
/// Longer than the proxy lingers on closed connections, keeps idle ones, and holds on to free memory.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(45);

#[derive(Clone, Copy, Debug)]
struct Usage {
    memory_bytes: u64,
    open_files: u64,
    sockets: usize,
}

pub(in crate::generated) async fn check(lab: &mut Lab, case: &Case) -> Result<Vec<Finding>, Finding> {
    let mut plan =
        Plan::new(case.features.without(|feature| feature.setup == Some(Setup::OtherApp)), case.values);
    if plan.features.has(Setup::Udp) {
        plan.draft = plan.draft.with(&"timeouts.udp_idle = '2s'".parse().unwrap());
    }
    let quiet = Plan::new(case.features.without(|feature| feature.setup != Some(Setup::Team)), case.values);
    plan.other = Some((quiet.features, quiet.draft));
    let apps = lab.deploy(&[plan]).await.map_err(|output| prediction::failed_rollout(&output))?;
    let (app, pid) = (&apps[0], apps[0].fleet.node(0).pid());
    let mut user = Users::new(app).await?.ann;
    prediction::check_serving(&mut user).await?;
    let mut quiet = Users::new(app.other.as_ref().unwrap()).await?.ann;
    prediction::check_serving(&mut quiet).await?;
    let before = usage(pid);

    let (mut peak, mut lost) = (before, None);
    let use_quiet_app = async {
        loop {
            if let Err(finding) = prediction::check_serving(&mut quiet).await {
                lost.get_or_insert(finding);
            }
            sleep(SAMPLE_INTERVAL * 2).await;
        }
    };
    tokio::select! {
        () = watch(pid, &mut peak) => {}
        () = use_quiet_app => {}
        () = generate(case.load, &user) => unreachable!("a load keeps its requests open"),
    }
    let mut findings = Vec::new();
    let mut report =
        |symptom: &str, usage: Usage| {
            findings.push(Property::Bounds.violated(
                format!("{symptom} under {:?}", case.load),
                format!("{usage:?}, before {before:?}"),
            ));
        };
    if peak.memory_bytes > MEMORY_BYTES / 4 * 5 {
        report("memory exceeds the budget", peak);
    }
    if let Some(finding) = lost {
        eprintln!("the request of the quiet app: {finding:?}");
        report("a quiet app loses a request", peak);
    }
    if peak.open_files >= OPEN_FILES {
        report("descriptors run out", peak);
    }

    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    loop {
        app.targets.release();
        user.connection = None;
        let (now, is_serving) = (usage(pid), prediction::check_serving(&mut user).await.is_ok());
        // A cache and the allocator keep some memory, and each worker some pipes.
        let wrong = [
            (!is_serving, "the app does not recover"),
            (now.memory_bytes > MEMORY_BYTES / 10 * 9, "memory is not freed"),
            (now.sockets > before.sockets + IDLE_SOCKETS_MAX, "descriptors are not closed"),
        ];
        let Some((_, symptom)) = wrong.into_iter().find(|(is_wrong, _)| *is_wrong) else { break };
        if Instant::now() > deadline {
            report(symptom, now);
            break;
        }
        sleep(SAMPLE_INTERVAL * 4).await;
    }
    Ok(findings)
}

/// Runs until it is dropped.
async fn generate(load: Load, user: &Session<'_>) {
    let mut user = Session { connection: None, patience: LOAD_TIME_MAX, ..user.clone() };
    let page = |name, size| Exchange::get(Resource { name, size, ..Resource::default() });
    let (exchanges, streams): (Vec<_>, _) = match load {
        Load::LongPolls => ((0..1000).map(|name| page(name, 0)).collect(), 100),
        Load::Uploads => {
            ((0..80).map(|name| Exchange { method: Method::Post(BODY_BYTES), ..page(name, 0) }).collect(), 4)
        }
        Load::StalledDownloads => ((0..160).map(|name| page(name % 2, BODY_BYTES)).collect(), 20),
        Load::Crawl => ((0..400).map(|name| page(name, BODY_BYTES / 8)).collect(), 100),
    };
    let mut clients = Vec::new();
    for (number, exchange) in exchanges.iter().enumerate() {
        if number % streams == 0 {
            user.connection = None;
        }
        let mut client = user.fork().await;
        let mut request = client.request(exchange);
        set(request.headers_mut(), "accept-encoding", "zstd");
        if matches!(load, Load::LongPolls | Load::Uploads) {
            set(request.headers_mut(), "x-target-holds", "head");
        }
        clients.push(async move {
            let pending = Box::pin(client.start(request)).await;
            if load != Load::Crawl {
                return Some(pending);
            }
            Box::pin(client.finish(pending)).await;
            None
        });
    }
    let _open: Vec<_> = match load {
        Load::Crawl => stream::iter(clients).buffer_unordered(4).collect().await,
        Load::LongPolls | Load::Uploads | Load::StalledDownloads => join_all(clients).await,
    };
    std::future::pending().await
}

async fn watch(pid: u32, peak: &mut Usage) {
    let (started, mut grown) = (Instant::now(), (Instant::now(), *peak));
    while grown.0.elapsed() < SETTLED && started.elapsed() < LOAD_TIME_MAX {
        sleep(SAMPLE_INTERVAL).await;
        let now = usage(pid);
        *peak = Usage {
            memory_bytes: peak.memory_bytes.max(now.memory_bytes),
            open_files: peak.open_files.max(now.open_files),
            sockets: peak.sockets.max(now.sockets),
        };
        if peak.memory_bytes > grown.1.memory_bytes + (1 << 20) || peak.open_files > grown.1.open_files {
            grown = (Instant::now(), *peak);
        }
    }
}

fn usage(pid: u32) -> Usage {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let kib = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:")?.trim().strip_suffix(" kB")?.parse::<u64>().ok());
    let files: Vec<_> =
        fs::read_dir(format!("/proc/{pid}/fd")).unwrap().map(|entry| fs::read_link(entry?.path())).collect();
    let sockets = files.iter().flatten().filter(|file| file.to_string_lossy().starts_with("socket:")).count();
    Usage { memory_bytes: kib.unwrap() << 10, open_files: files.len() as u64, sockets }
}
