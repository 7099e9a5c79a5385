//! `flotilla app compare`: sends the same safe requests to two proxies, and reports where their responses differ.

mod address;
mod client;
mod difference;
mod report;
mod requests;
mod routes;

use std::{net::IpAddr, num::NonZeroU32, path::PathBuf, time::Duration};

use hyper::header::{HeaderName, HeaderValue};
use tokio::{
    signal,
    time::{self, MissedTickBehavior},
};

use self::{address::Address, client::Client, report::Report, requests::Request};
use crate::{
    exit::{Exit, Failure},
    globals::GlobalArgs,
    humanize::plural,
    spec_file,
};

/// Send the same requests to two proxies, and report where their responses differ
///
/// Reads an access log of nginx or HAProxy, or a list of URLs or paths, and sends each distinct GET, HEAD and OPTIONS
/// request to both. Compares the status, the headers, the body and the certificate, which is not verified. If they
/// differ, the old proxy gets the request again, and whatever varies between its two responses is ignored. Exits with 1
/// if a difference remains.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla app compare --old localhost:80 --new localhost:8080 --host web.example access.log
  flotilla app compare --old https://localhost --new https://localhost:8443 -f web.toml urls.txt")]
pub(crate) struct Args {
    /// Access log or list of URLs, or - for stdin
    #[arg(value_name = "REQUESTS")]
    requests: PathBuf,
    /// Proxy that serves the traffic now: HOST, HOST:PORT or https://HOST:PORT; the default scheme and port are those of
    /// each URL
    #[arg(long, value_name = "ADDRESS", value_parser = Address::parse)]
    old: Address,
    /// Proxy that is to replace it
    #[arg(long, value_name = "ADDRESS", value_parser = Address::parse)]
    new: Address,
    /// Host header and TLS server name of the requests that name no host [default: that of --old]
    #[arg(long, value_name = "NAME", value_parser = address::parse_authority)]
    host: Option<hyper::http::uri::Authority>,
    /// Request header; may be repeated
    #[arg(short = 'H', long, value_name = "NAME: VALUE", value_parser = parse_header)]
    header: Vec<(HeaderName, HeaderValue)>,
    /// Begin each connection with a PROXY v1 header that names this client address
    #[arg(long, value_name = "IP")]
    proxy_protocol: Option<IpAddr>,
    /// Specs by whose routes the differences are grouped; may be repeated [default: group by the first path segment]
    #[arg(short, long, value_name = "FILE|DIR")]
    file: Vec<String>,
    /// Response headers not to compare, or `body` or `certificate`; comma-separated
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    ignore: Vec<String>,
    /// Requests to compare per second, at most
    #[arg(long, value_name = "COUNT", default_value = "10")]
    rate: NonZeroU32,
    /// Stop after this many distinct requests
    #[arg(long, value_name = "COUNT", default_value = "1000")]
    limit: NonZeroU32,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let output = &globals.output;
    let apps = if args.file.is_empty() { Vec::new() } else { spec_file::read(&args.file, output)? };
    let host = args.host.clone().unwrap_or_else(|| args.old.authority.clone());
    let input = requests::read(&args.requests, &host, args.limit.get() as usize)?;
    output.note(format!("comparing {}, {} per second", plural(input.requests.len(), "request"), args.rate));
    if input.is_truncated {
        output.note("note: the input has more requests; raise --limit to compare them");
    }

    let mut report = Report::new(input.skipped);
    let client =
        Client::new(args.header.iter().cloned().collect(), args.proxy_protocol, globals.request_timeout());
    let route = |request: &Request| routes::name(&apps, request, &args.new);
    // The report is updated between awaits, so it is complete up to the request that an interruption cancels.
    let end = tokio::select! {
        result = compare_all(&args, &client, &input.requests, route, &mut report) => result.map(|()| None),
        Ok(()) = signal::ctrl_c() => Ok(Some(Exit::Interrupted)),
    };
    if report.compared() > 0 {
        output.emit("Comparison", || report.document(), |style| report.render(output.headers, style))?;
    }
    Ok(end?.unwrap_or(if report.different() == 0 { Exit::Done } else { Exit::Failed }))
}

async fn compare_all(
    args: &Args,
    client: &Client,
    requests: &[Request],
    route: impl Fn(&Request) -> String,
    report: &mut Report,
) -> Result<(), Failure> {
    let period = Duration::from_secs(1) / args.rate.get();
    let mut pace = time::interval(period.max(Duration::from_nanos(1)));
    // A slow response must not be followed by a burst.
    pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut has_response = false;
    for request in requests {
        pace.tick().await;
        let old = client.send(&args.old, request).await?;
        let new = client.send(&args.new, request).await?;
        has_response |= old.has_arrived() || new.has_arrived();
        let mut differences = difference::find(&old, &old, &new, &args.ignore);
        if !differences.is_empty() {
            // The two responses of the old proxy enclose the new one in time, so a clock or a counter varies too.
            let old_again = client.send(&args.old, request).await?;
            differences = difference::find(&old, &old_again, &new, &args.ignore);
        }
        report.add(route(request), request.describe(&args.old), differences);
    }
    if !has_response {
        return Err(Failure::new(Exit::Unreachable, "neither proxy has responded to any request").help(
            "check that the ports match the scheme of the URLs, and that no client certificate is required; if they expect a PROXY header, add --proxy-protocol",
        ));
    }
    Ok(())
}

fn parse_header(text: &str) -> Result<(HeaderName, HeaderValue), &'static str> {
    let (name, value) = text.split_once(':').ok_or("expected `NAME: VALUE`")?;
    let name = HeaderName::try_from(name).map_err(|_| "invalid header name")?;
    if name == hyper::header::HOST {
        return Err("use --host, which also sets the TLS server name");
    }
    Ok((name, HeaderValue::try_from(value.trim()).map_err(|_| "invalid header value")?))
}
