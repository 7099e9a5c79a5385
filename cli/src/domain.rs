//! `flotilla domain …`: manages the customers' own host names that apps serve.

use std::{
    collections::BTreeSet,
    io::{self, IsTerminal as _},
    path::PathBuf,
    time::Duration,
};

use clap::Subcommand;
use flotilla_api::{
    state::DomainState,
    v1::{
        AddDomainsRequest, Domain, GetDomainRequest, ListDomainsRequest, RemoveDomainsRequest,
        RetryDomainsRequest, domains_client::DomainsClient,
    },
};
use flotilla_spec::parse_domain;
use serde_json::json;
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;

use crate::{
    app::with_suggestion,
    client::Client,
    exit::{Exit, Failure},
    globals::GlobalArgs,
    humanize::{plural, printable},
    json, list_file,
};

pub(crate) mod render;

/// The most that the API takes in one request.
const BATCH_SIZE: usize = 1_000;
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Subcommand)]
pub(crate) enum DomainCommand {
    /// Add domains to an app, without a rollout
    ///
    /// The app needs `domains` in its spec. Each domain gets a certificate once its DNS records lead to the app. Adding
    /// a domain again changes nothing.
    #[command(after_help = "Examples:
  flotilla domain add shop.customer.example --app sites --wait
  flotilla domain add -f domains.txt --app sites")]
    Add {
        #[command(flatten)]
        hosts: Hosts,
        /// The app that serves them
        #[arg(long, value_name = "APP")]
        app: String,
        /// Take them from other apps, with their certificates
        #[arg(long = "move")]
        moves: bool,
        /// Return when all are active, or fail after --timeout (default 10m)
        #[arg(long)]
        wait: bool,
    },
    /// List domains with their states
    #[command(after_help = "Examples:
  flotilla domain list --app sites
  flotilla domain list --state failing --limit 0 -o json")]
    List {
        /// Show only the domains of this app
        #[arg(long, value_name = "APP")]
        app: Option<String>,
        /// Show only the domains in this state
        #[arg(long, value_parser = ["waiting_for_dns", "ordering", "active", "failing"])]
        state: Option<String>,
        /// Show at most this many; 0 shows all
        #[arg(long, value_name = "N", default_value_t = 1_000)]
        limit: usize,
    },
    /// Show the state of a domain, and the DNS record that it needs
    #[command(after_help = "Examples:
  flotilla domain describe shop.customer.example")]
    Describe {
        /// Name of the domain
        host: String,
    },
    /// Check the DNS records of domains now, and repeat their failed orders
    #[command(after_help = "Examples:
  flotilla domain retry shop.customer.example --wait")]
    Retry {
        #[command(flatten)]
        hosts: Hosts,
        /// Also replace certificates that are not due
        #[arg(long)]
        renew: bool,
        /// Return when all are active, or fail after --timeout (default 10m)
        #[arg(long)]
        wait: bool,
    },
    /// Stop serving domains, and delete their certificates
    #[command(after_help = "Examples:
  flotilla domain remove shop.customer.example
  flotilla domain remove --all --app sites --yes")]
    Remove {
        #[command(flatten)]
        hosts: Hosts,
        /// Remove only domains of this app
        #[arg(long, value_name = "APP", value_parser = clap::builder::NonEmptyStringValueParser::new())]
        app: Option<String>,
        /// Remove all domains of the app
        #[arg(long, requires = "app", conflicts_with_all = ["names", "file"])]
        all: bool,
        /// Do not ask before --all
        #[arg(short, long)]
        yes: bool,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct Hosts {
    /// Names of the domains
    #[arg(value_name = "HOST")]
    names: Vec<String>,
    /// A file with one name per line, and comments after `#`; `-` reads stdin
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,
}

pub(crate) fn domains(channel: Channel) -> DomainsClient<Channel> {
    DomainsClient::new(channel)
}

pub(crate) async fn run(command: DomainCommand, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let (client, timeout, output) = (globals.client(), globals.request_timeout(), &globals.output);
    let (mut count, mut changed) = (0, Vec::new());
    let (verb, wait) = match command {
        DomainCommand::List { app, state, limit } => {
            let request = ListDomainsRequest {
                app: app.unwrap_or_default(),
                state: state.unwrap_or_default(),
                ..Default::default()
            };
            let (all, has_more) = list(&globals.current_client().await?, request, limit).await?;
            let json = || json!({ "items": json::list(&all, render::to_json), "truncated": has_more });
            output.emit("DomainList", json, |style| render::table(style, output.headers, &all))?;
            if has_more {
                output.note(format!("showing the first {limit}; --limit 0 shows all"));
            }
            return Ok(Exit::Done);
        }
        DomainCommand::Describe { host } => {
            let call =
                async |channel| domains(channel).get_domain(GetDomainRequest { host: host.clone() }).await;
            let domain = globals.current_client().await?.read(call).await?;
            return output
                .emit("Domain", || render::to_json(&domain), |_| render::describe(&domain))
                .map(|()| Exit::Done);
        }
        DomainCommand::Add { hosts, app, moves, wait } => {
            for batch in hosts.collect()?.chunks(BATCH_SIZE) {
                let request = AddDomainsRequest {
                    request: Some(client.request_id()),
                    app: app.clone(),
                    hosts: batch.to_vec(),
                    r#move: moves,
                };
                let reply = match client
                    .write(timeout, async |channel| domains(channel).add_domains(request.clone()).await)
                    .await
                {
                    Ok(reply) => reply,
                    Err(failure) => return Err(partly(with_suggestion(&client, &app, failure).await, count)),
                };
                count += reply.count as usize;
                changed.extend(reply.domains);
            }
            ("added", wait)
        }
        DomainCommand::Retry { hosts, renew, wait } => {
            for batch in hosts.collect()?.chunks(BATCH_SIZE) {
                let request =
                    RetryDomainsRequest { request: Some(client.request_id()), hosts: batch.to_vec(), renew };
                let call = async |channel| domains(channel).retry_domains(request.clone()).await;
                let reply = client.write(timeout, call).await.map_err(|failure| partly(failure, count))?;
                count += reply.count as usize;
                changed.extend(reply.domains);
            }
            ("retrying", wait)
        }
        DomainCommand::Remove { hosts, app, all, yes } => {
            let app = app.unwrap_or_default();
            let hosts = if all { all_of(&client, &app, yes, globals).await? } else { hosts.collect()? };
            for batch in hosts.chunks(BATCH_SIZE) {
                let request = RemoveDomainsRequest {
                    request: Some(client.request_id()),
                    hosts: batch.to_vec(),
                    app: app.clone(),
                };
                let call = async |channel| domains(channel).remove_domains(request.clone()).await;
                count += client.write(timeout, call).await.map_err(|failure| partly(failure, count))?.count
                    as usize;
            }
            ("removed", false)
        }
    };
    let waited = if wait { wait_until_active(&client, &mut changed, globals).await } else { Ok(()) };
    // With JSON, stdout has one document: the result or the error.
    waited?;
    let json = || json!({ "count": count, "items": json::list(&changed, render::to_json) });
    output.emit_change(count > 0, "DomainsChanged", json, |style| {
        render::change(style, verb, count, &changed)
    })?;
    Ok(Exit::Done)
}

impl Hosts {
    /// Checks all before the first is sent.
    fn collect(self) -> Result<Vec<String>, Failure> {
        if self.names.is_empty() && self.file.is_none() {
            return Err(
                Failure::usage("no domain was given").help("name them as arguments, or in a file with -f")
            );
        }
        let mut hosts: BTreeSet<_> = self
            .names
            .iter()
            .map(|name| parse_domain(name))
            .collect::<Result<_, _>>()
            .map_err(Failure::usage)?;
        hosts.extend(
            self.file.map(|file| list_file::read(&file, parse_domain)).transpose()?.into_iter().flatten(),
        );
        Ok(hosts.into_iter().collect())
    }
}

/// Also returns whether there are more than `limit`, which is 0 for all.
async fn list(
    client: &Client,
    mut request: ListDomainsRequest,
    limit: usize,
) -> Result<(Vec<Domain>, bool), Failure> {
    let mut all = Vec::new();
    loop {
        request.limit = u32::try_from(limit.saturating_sub(all.len())).unwrap_or(0);
        let reply = client.read(async |channel| domains(channel).list_domains(request.clone()).await).await?;
        all.extend(reply.domains);
        if reply.next.is_empty() || all.len() == limit {
            return Ok((all, !reply.next.is_empty()));
        }
        request.after = reply.next;
    }
}

async fn all_of(client: &Client, app: &str, yes: bool, globals: &GlobalArgs) -> Result<Vec<String>, Failure> {
    let (all, _) = list(client, ListDomainsRequest { app: app.to_owned(), ..Default::default() }, 0).await?;
    if !yes && !all.is_empty() {
        let what = format!("{} of {app} and their certificates", plural(all.len(), "domain"));
        if !io::stdin().is_terminal() {
            return Err(Failure::usage(format!("removing {what} needs --yes when stdin is not a terminal")));
        }
        if !globals.output.confirm(&format!("Remove {what}?"))? {
            return Err(Failure::new(Exit::Failed, "nothing was removed"));
        }
    }
    Ok(all.into_iter().map(|domain| domain.host).collect())
}

/// Keeps `all` current. A failed order is retried by the fleet, so only the timeout ends the wait.
async fn wait_until_active(client: &Client, all: &mut [Domain], globals: &GlobalArgs) -> Result<(), Failure> {
    let (deadline, mut shown) = (Instant::now() + globals.rollout_timeout(), String::new());
    loop {
        let pending = all.iter().filter(|domain| domain.state() != DomainState::Active).count();
        let mut batch = Vec::from_iter(
            all.iter_mut().filter(|domain| domain.state() != DomainState::Active).take(BATCH_SIZE),
        );
        let Some(first) = batch.first() else { return Ok(()) };
        let others = if pending > 1 { format!(" (and {} more)", pending - 1) } else { String::new() };
        let line =
            printable(&format!("{} is {}{others}: {}", first.host, render::state_text(first), first.reason));
        if Instant::now() >= deadline {
            let exit = if first.state() == DomainState::Failing { Exit::Failed } else { Exit::InProgress };
            return Err(Failure::new(exit, line)
                .help("the fleet keeps trying; `flotilla domain list` shows the states"));
        }
        if std::mem::replace(&mut shown, line) != shown {
            globals.output.note(&shown);
        }
        sleep(POLL_INTERVAL).await;
        let request = ListDomainsRequest {
            hosts: batch.iter().map(|domain| domain.host.clone()).collect(),
            ..Default::default()
        };
        let current = match list(client, request, 0).await {
            Ok((current, _)) => current,
            Err(failure) if matches!(failure.exit, Exit::Unreachable | Exit::NoLeader) => continue,
            Err(failure) => return Err(failure),
        };
        for domain in &mut batch {
            let index = current.binary_search_by(|other| other.host.cmp(&domain.host));
            let removed = |_| Failure::new(Exit::NotFound, format!("domain {} was removed", domain.host));
            **domain = current[index.map_err(removed)?].clone();
        }
    }
}

fn partly(failure: Failure, done: usize) -> Failure {
    match done {
        0 => failure,
        _ => failure.help(format!(
            "{} changed before this error; the command can be repeated",
            plural(done, "domain")
        )),
    }
}
