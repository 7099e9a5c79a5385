//! Runs an app's readiness or liveness probe once. A failure is returned as a short, human-readable reason.

use std::{
    io,
    net::SocketAddr,
    path::Path,
    process::{ExitStatus, Stdio},
    time::Duration,
};

use bytes::Bytes;
use flotilla_proxy::upstream::one_shot;
use flotilla_spec::{Probe, ProbeType};
use http_body_util::{BodyExt as _, Empty};
use hyper::{Request, header};
use nix::{
    sys::signal::{Signal, killpg},
    unistd::Pid,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    process::Command,
};

use super::{GenerationKey, ProbeSettings};

/// Maximum number of response bytes that a TCP or HTTP health probe searches for the expected text. The probe stops
/// reading at this limit.
const RESPONSE_BYTES_MAX: usize = 64 << 10;
/// Maximum number of bytes kept from the output of a command that runs as a health probe; the rest is read and
/// discarded.
const OUTPUT_BYTES_MAX: usize = 4 << 10;
/// Maximum output of a probe command that is included in the probe's failure message, in bytes.
const REASON_BYTES_MAX: usize = 200;
/// How long a connection through the proxy must stay open for a TCP readiness or liveness probe to pass.
///
/// Connecting alone proves nothing, because the proxy accepts a connection before it connects upstream, and closes it
/// only if that fails. If the connection is still open after this time, it has either reached a target, or the target
/// is so slow that it is about to fail its health check.
const TCP_SETTLE_TIME: Duration = Duration::from_millis(250);
const USER_AGENT: &str = "flotilla-probe";

pub(super) async fn run_probe(
    probe: &Probe,
    address: SocketAddr,
    key: &GenerationKey,
    settings: &ProbeSettings,
) -> Result<(), String> {
    let attempt = async {
        match probe.ask {
            ProbeType::Http => http(probe, address).await,
            ProbeType::Tcp => tcp(probe, address).await,
            ProbeType::Grpc => grpc(probe, address).await,
            ProbeType::Command => command(probe, address, key, settings).await,
        }
    };
    match tokio::time::timeout(probe.timeout, attempt).await {
        Ok(result) => result,
        Err(_) => Err(format!("no response within {}", humantime::format_duration(probe.timeout))),
    }
}

async fn http(probe: &Probe, address: SocketAddr) -> Result<(), String> {
    let host = probe.host.as_deref().unwrap_or("localhost");
    let request = Request::get(&probe.path)
        .header(header::HOST, host)
        .header(header::USER_AGENT, USER_AGENT)
        .header(header::ACCEPT, "*/*")
        .header(header::CONNECTION, "close")
        .body(Empty::<Bytes>::new())
        .map_err(|err| format!("failed to build a request for `{}` on `{host}`: {err}", probe.path))?;
    let stream = connect(address).await?;
    let response = one_shot::send(stream, request).await.map_err(|err| describe_http_error(&err))?;
    let status = response.status().as_u16();
    if !probe.expect.iter().any(|&(from, to)| (from..=to).contains(&status)) {
        return Err(format!("HTTP {status}, expected {}", format_ranges(&probe.expect)));
    }
    // Like a TCP probe, this searches the start of a longer body.
    let (mut body, mut received) = (response.into_body(), Vec::new());
    while received.len() < RESPONSE_BYTES_MAX
        && check_contains(&received, &probe.body).is_err()
        && let Some(frame) = body.frame().await
    {
        let frame = frame.map_err(|err| format!("HTTP {status}, but failed to read the body: {err}"))?;
        received.extend(frame.data_ref().into_iter().flatten());
    }
    check_contains(&received, &probe.body)
}

async fn tcp(probe: &Probe, address: SocketAddr) -> Result<(), String> {
    let mut stream = connect(address).await?;
    stream.write_all(probe.send.as_bytes()).await.map_err(|err| describe_io_error(&err))?;
    if probe.body.is_empty() {
        let mut first = [0];
        return match tokio::time::timeout(TCP_SETTLE_TIME.min(probe.timeout / 2), stream.read(&mut first))
            .await
        {
            // The target has sent data, or has kept the connection open.
            Ok(Ok(1..)) | Err(_) => Ok(()),
            Ok(Ok(0)) => Err("connection closed immediately".to_owned()),
            Ok(Err(err)) => Err(describe_io_error(&err)),
        };
    }
    let mut received = Vec::new();
    while received.len() < RESPONSE_BYTES_MAX && check_contains(&received, &probe.body).is_err() {
        match stream.read_buf(&mut received).await {
            Ok(0) => break,
            Ok(_) => {}
            Err(err) => return Err(describe_io_error(&err)),
        }
    }
    check_contains(&received, &probe.body)
}

/// Calls the standard gRPC health service (grpc.health.v1).
async fn grpc(probe: &Probe, address: SocketAddr) -> Result<(), String> {
    flotilla_proxy::grpc_health(connect(address).await?, &address.to_string(), &probe.service).await
}

async fn command(
    probe: &Probe,
    address: SocketAddr,
    key: &GenerationKey,
    settings: &ProbeSettings,
) -> Result<(), String> {
    let Some(directory) = &settings.commands else {
        return Err("command probes are disabled on this node ([probes] commands is not set)".to_owned());
    };
    let (program, arguments) = probe.command.split_first().ok_or("the probe has no command")?;
    let (status, output) = run_command(&directory.join(program), arguments, |command| {
        command
            .env("FLOTILLA_NODE", &settings.node)
            .env("FLOTILLA_APP", key.0.as_str())
            .env("FLOTILLA_GENERATION", key.1.to_string())
            .env("FLOTILLA_PROBE_ADDRESS", address.to_string());
    })
    .await
    .map_err(|err| format!("failed to run `{program}`: {}", describe_io_error(&err)))?;
    if !status.success() {
        let output = String::from_utf8_lossy(&output);
        let last = output.lines().rev().find(|line| !line.trim().is_empty()).unwrap_or_default();
        let suffix = if last.is_empty() { String::new() } else { format!(": {}", truncate_reason(last)) };
        return Err(format!("`{program}` failed with {status}{suffix}"));
    }
    check_contains(&output, &probe.body)
}

/// Runs a program, and returns its exit status and the first bytes of its stdout and stderr. The program and its child
/// processes are killed if the future is dropped.
async fn run_command(
    program: &Path,
    arguments: &[String],
    environment: impl FnOnce(&mut Command),
) -> io::Result<(ExitStatus, Vec<u8>)> {
    let mut command = Command::new(program);
    command.args(arguments).env_clear().stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command.env("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin");
    environment(&mut command);
    // The program gets its own process group, so that its children can be killed with it.
    let mut child = command.process_group(0).kill_on_drop(true).spawn()?;
    let mut group = ProcessGroupGuard(child.id().and_then(|id| i32::try_from(id).ok()).map(Pid::from_raw));
    let (out, err) = (child.stdout.take(), child.stderr.take());
    let (mut output, error_output) = tokio::join!(read_output(out), read_output(err));
    let status = child.wait().await?;
    group.0 = None;
    output.extend(error_output);
    output.truncate(OUTPUT_BYTES_MAX);
    Ok((status, output))
}

struct ProcessGroupGuard(Option<Pid>);

impl Drop for ProcessGroupGuard {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            // The process group may have exited already.
            let _gone = killpg(group, Signal::SIGKILL);
        }
    }
}

async fn read_output(stream: Option<impl AsyncRead + Unpin>) -> Vec<u8> {
    let Some(mut stream) = stream else { return Vec::new() };
    let (mut output, mut chunk) = (Vec::new(), [0; 1024]);
    // A read error is treated as end of output; only the exit status matters.
    while let Ok(count @ 1..) = stream.read(&mut chunk).await {
        let kept = OUTPUT_BYTES_MAX.saturating_sub(output.len()).min(count);
        output.extend_from_slice(&chunk[..kept]);
    }
    output
}

async fn connect(address: SocketAddr) -> Result<TcpStream, String> {
    let stream = TcpStream::connect(address).await.map_err(|err| describe_io_error(&err))?;
    // Probes repeat for as long as the app runs; without this, each would leave a socket in TIME_WAIT.
    stream.set_zero_linger().map_err(|err| describe_io_error(&err))?;
    Ok(stream)
}

fn check_contains(response: &[u8], wanted: &str) -> Result<(), String> {
    let found = wanted.is_empty() || response.windows(wanted.len()).any(|part| part == wanted.as_bytes());
    if found { Ok(()) } else { Err(format!("the response does not contain `{}`", truncate_reason(wanted))) }
}

fn truncate_reason(text: &str) -> &str {
    match text.char_indices().find(|(at, _)| *at >= REASON_BYTES_MAX) {
        Some((end, _)) => text[..end].trim_end(),
        None => text.trim_end(),
    }
}

fn format_ranges(expect: &[(u16, u16)]) -> String {
    let one = |&(from, to): &(u16, u16)| if from == to { from.to_string() } else { format!("{from}-{to}") };
    expect.iter().map(one).collect::<Vec<_>>().join(", ")
}

fn describe_http_error(err: &hyper::Error) -> String {
    if err.is_parse() {
        return "the response is not HTTP/1.1".to_owned();
    }
    if err.is_incomplete_message() || err.is_canceled() {
        return "closed without a response".to_owned();
    }
    err.to_string()
}

/// Formats an I/O error briefly: "connection refused" rather than "Connection refused (os error 111)".
fn describe_io_error(err: &io::Error) -> String {
    match err.raw_os_error() {
        Some(_) if !err.kind().to_string().starts_with("uncategorized") => err.kind().to_string(),
        Some(_) | None => err.to_string(),
    }
}

#[cfg(test)]
mod tests;
