//! Serves files: for a route with `files`, and in place of a target's response with `X-Accel-Redirect`.

use std::{future::poll_fn, io, pin::pin, rc::Rc, sync::Arc, task::Poll};

use flotilla_bundle::Slot;
use flotilla_http::{
    head::{Head, header_lines::write_line},
    percent::write_encoded,
};
use flotilla_net::{metrics::LocalCounter, runtime::clock::Expiry};
use flotilla_rules::{
    direct_response::LocalResponse,
    error::ProxyError,
    error_page::{self, is_body_header},
    header_list::add_vary,
    headers::is_forwardable_header,
    path,
    rewrite::TemplateInput,
    route::RouteRequest,
};
use http::Method;

use super::{
    Exchange, RequestBuffers,
    admit::{rewrite, template_input},
    request_layers,
    respond::{ResponseKind, discard_body, response_filters, response_headers},
};
use crate::{
    access_log,
    file_server::{
        FileBody, FilePath, Found, Lookup, Site,
        lending::{self, Borrower},
        response,
    },
    http::{
        compress,
        connection::{Connection, Downstream},
        deadline::TimeoutKind,
        filter::Direction,
        middleware::MiddlewareCall,
        upstream::UpstreamResponse,
    },
    phases,
};

mod routing;
mod send;

pub(super) use routing::{Trial, match_route_by_file};

const NOT_FOUND: ProxyError = ProxyError::Files(404, "not found\n");

/// Runs the remaining phases for the files of `route`. All other settings are those of the exchange's route.
pub(super) async fn serve<C: Downstream>(
    connection: &mut Connection<C>,
    exchange: &mut Exchange,
    bufs: &mut RequestBuffers,
    route: usize,
    trial: Option<Box<Trial>>,
) -> Result<ResponseKind, ProxyError> {
    let config = Rc::clone(&exchange.worker_config);
    let site = config.local.generation.sites.get(route).ok_or(NOT_FOUND)?;
    if let Some(timeout) = exchange.route_filters().and_then(|filters| filters.timeout) {
        connection.deadline.set_hard_deadline(connection.worker.clock.after(timeout));
    }
    let compression = exchange.policy().compression.as_ref();
    exchange.accept_encoding = compression.and_then(|it| compress::negotiate(&bufs.request, &it.codings));
    let url = bufs.request.path_and_query().to_owned();
    let adopted = exchange.route_filters().filter(|_| exchange.route != Some(route)).map(|filters| {
        let id = access_log::request_id(&connection.worker, &bufs.request);
        let input = template_input(connection, &config, bufs.policy_state.as_deref(), Some(&id));
        let original_path = exchange.original_path.as_deref();
        filters.response.expand(&bufs.request, TemplateInput { original_path, ..input })
    });
    rewrite(connection, exchange, bufs, Some(route))?;
    if let Some(values) = adopted {
        bufs.policy_state.get_or_insert_default().response_values = values;
    }
    let layered = request_layers(connection, exchange, &mut bufs.request).await?;
    let RequestBuffers { request, response, .. } = bufs;
    let body = if site.spec.internal {
        without_file(exchange, request, &NOT_FOUND, response)
    } else if !matches!(request.method(), b"GET" | b"HEAD") {
        without_file(exchange, request, &empty_response(405, &[("Allow", b"GET, HEAD")]), response)
    } else {
        respond(connection, exchange, (route, site), (request, &url), trial.as_deref(), response).await?
    };
    finish(connection, exchange, bufs, layered, body).await
}

/// Whether a response from a pool with `accel_redirect` names a file.
pub(super) fn is_redirected(response: &Head) -> bool {
    response.get_all_named(b"x-accel-redirect").next().is_some()
}

/// Replaces a target's response with the file that it names, and keeps the headers that do not describe its body.
pub(super) async fn serve_redirect<C: Downstream>(
    connection: &mut Connection<C>,
    exchange: &mut Exchange,
    bufs: &mut RequestBuffers,
    upstream_response: UpstreamResponse,
    layered: Option<MiddlewareCall>,
) -> Result<ResponseKind, ProxyError> {
    let config = Rc::clone(&exchange.worker_config);
    let RequestBuffers { request, response, download, policy_state, .. } = bufs;
    let (own, metrics) = (response.clone(), &config.local.metrics);
    discard_body(upstream_response, &own, download, exchange.is_head, &connection.worker, metrics);

    let (rules, target) = (config.shared.rules(), own.get_all_named(b"x-accel-redirect").next());
    let path = redirect_path(target.unwrap_or_default()).ok_or(NOT_FOUND)?;
    let (route, site) = (rules.router.internal_route(&path))
        .and_then(|route| Some((route, config.local.generation.sites.get(route)?)))
        .ok_or(ProxyError::Upstream("the target has redirected to a path without an internal route\n"))?;
    let mut head = request.clone();
    head.set_path(&path);
    // The conditions of another method were meant for the target, and those of a revalidation are the cache's.
    if !matches!(head.method(), b"GET" | b"HEAD") || exchange.cache.as_ref().is_some_and(|it| it.has_stale())
    {
        head.retain(|header| !header.name.get(..3).is_some_and(|start| start.eq_ignore_ascii_case(b"if-")));
        head.remove_named(b"range");
    }
    if let Some(filters) = rules.router.route_filters(route) {
        let input = template_input(connection, &config, policy_state.as_deref(), None);
        phases::rewrite(rules, filters, input, &mut head, &mut None)?;
    }
    let body = respond(connection, exchange, (route, site), (&mut head, &path), None, response).await?;
    add_target_headers(&own, response);
    finish(connection, exchange, bufs, layered, body).await
}

/// Normalises the path of an `X-Accel-Redirect`, which may or may not be encoded. A target may have pasted a client's text
/// into it, so one with dot segments is refused.
fn redirect_path(value: &[u8]) -> Option<String> {
    let (sent, mut encoded) = (value.split(|byte| *byte == b'?').next()?, Vec::new());
    write_encoded(sent, |byte| byte.is_ascii_graphic() && !b"#\"<>`".contains(&byte), &mut encoded);
    let encoded = String::from_utf8(encoded).ok()?;
    (path::count_dot_segments(&encoded) == 0).then(|| path::normalize(&encoded).into_owned())
}

fn add_target_headers(own: &Head, response: &mut Head) {
    let has_file = matches!(response.status(), 200 | 206);
    for header in own.iter().filter(|header| is_forwardable_header(own, header.name)) {
        let name = String::from_utf8_lossy(header.name);
        match &*name.to_ascii_lowercase() {
            "vary" => add_vary(response, header.value),
            "content-type" if has_file && !header.value.is_empty() => {
                response.remove_named(b"content-type");
                response.add(&name, &[header.value]);
            }
            "content-disposition" | "content-language" if has_file => response.add(&name, &[header.value]),
            other if other.starts_with("content-security-policy") => response.add(&name, &[header.value]),
            other if other.starts_with("x-accel-") || is_body_header(header.name) => {}
            _ => response.add(&name, &[header.value]),
        }
    }
}

/// Finds the file for `request`, and writes the head of its response. `url` is its path and query before the rewrite.
async fn respond<C: Downstream>(
    connection: &mut Connection<C>,
    exchange: &mut Exchange,
    (route, site): (usize, &Arc<Site>),
    (request, url): (&mut Head, &str),
    trial: Option<&Trial>,
    head: &mut Head,
) -> Result<FileBody, ProxyError> {
    let url = url.split_at(url.find('?').unwrap_or(url.len()));
    let lookup = lookup(connection, exchange, (route, site), request, url.0);
    let is_refused_page = site.spec.spa.is_some()
        && !lookup.may_be_page
        && lookup.path.as_ref().is_some_and(|path| site.is_page(path));
    // A filter that expects whole bodies would miss what spans two ranges.
    if exchange.filter_chain.as_ref().is_some_and(|chain| chain.has_body_callback(Direction::Response)) {
        request.remove_named(b"range");
    }
    let found =
        in_time(connection, exchange, site.find(lookup)).await?.map_err(|error| to_proxy_error(&error))?;
    let is_admitted = trial.zip(exchange.route).is_none_or(|(trial, checked)| {
        let file_url = routing::file_url(&found, url.0, request.path());
        trial.admits(
            exchange.worker_config.shared.rules(),
            &connection.client_info,
            (checked, route),
            file_url,
        )
    });
    // A cache in front must not give this to other clients, so the route's headers do not apply.
    if !is_admitted || is_refused_page && matches!(found, Found::Page(_) | Found::Nothing) {
        return Err(empty_response(404, &[("Cache-Control", b"no-store")]));
    }
    match found {
        Found::File(found) => Ok(response::for_file(site, found, request, head)),
        Found::Page(found) => Ok(response::for_page(site, found, head)),
        Found::Nothing => Ok(without_file(exchange, request, &NOT_FOUND, head)),
        Found::Directory => {
            // Browsers take `/\host` for another site.
            let location = format!("/{}/{}", url.0.trim_start_matches(['/', '\\']), url.1);
            Ok(without_file(
                exchange,
                request,
                &empty_response(301, &[("Location", location.as_bytes())]),
                head,
            ))
        }
        Found::Listing(directory) => {
            let page = in_time(connection, exchange, site.list(directory, url.0.to_owned())).await?;
            let page = page.map_err(|error| to_proxy_error(&error))?;
            exchange.reserve(&connection.worker, page.len() as u64)?;
            Ok(response::for_listing(page, head))
        }
    }
}

/// Writes the head of a response that has no file, and returns its text or its error page.
fn without_file(exchange: &Exchange, request: &Head, outcome: &ProxyError, head: &mut Head) -> FileBody {
    let page = error_page::for_proxy_error(&exchange.policy().error_pages, outcome, request);
    let local = page.unwrap_or_else(|| outcome.to_response());
    response::for_local(local.status, &local.header_lines, &local.body, head)
}

fn lookup<C>(
    connection: &Connection<C>,
    exchange: &Exchange,
    (route, site): (usize, &Site),
    request: &Head,
    client_path: &str,
) -> Lookup {
    let (mut offered, mut codings) = (site.spec.precompressed.clone(), Vec::new());
    while let Some(best) = compress::negotiate(request, &offered) {
        offered.retain(|coding| *coding != best);
        codings.push(best);
    }
    // `strip_prefix` turns `/docs` into `/` or `add_prefix` with a slash, whereas another rewrite to a directory is deliberate.
    let filters = exchange.worker_config.local.generation.router.route_filters(route);
    let is_bare_prefix = filters.is_some_and(|filters| filters.rewrite.stripped(client_path) == Some(""));
    let is_directory_url = site.spec.internal
        || client_path.ends_with('/')
        || request.path().ends_with('/') && request.path() != "/" && !is_bare_prefix;
    let mut destinations = request.get_all_named(b"sec-fetch-dest");
    let may_be_page = destinations.all(|it| matches!(it, b"document" | b"iframe" | b"frame" | b"empty"));
    let path = FilePath::parse(request.path());
    let lenders = match path.as_ref().is_some_and(|path| site.may_borrow(path)) {
        true => lenders(connection, exchange, route, request, client_path),
        false => Vec::new(),
    };
    Lookup { path, is_directory_url, may_be_page, codings, lenders }
}

fn lenders<C>(
    Connection { worker, client_info: client, .. }: &Connection<C>,
    exchange: &Exchange,
    route: usize,
    head: &Head,
    path: &str,
) -> Vec<Arc<Slot>> {
    let (config, failures) =
        (&exchange.worker_config.local.generation.config, LocalCounter::new(metrics::Counter::noop()));
    let request = RouteRequest { path, ..RouteRequest::new(head, &Method::GET, client, &failures) }
        .with_sent_path(path);
    let borrower = Borrower { generation: config.generation, route, request, client };
    lending::bundles(worker.shared.lenders.load().get(&*config.app).map_or(&[], Vec::as_slice), &borrower)
}

async fn finish<C: Downstream>(
    connection: &mut Connection<C>,
    exchange: &mut Exchange,
    bufs: &mut RequestBuffers,
    layered: Option<MiddlewareCall>,
    body: FileBody,
) -> Result<ResponseKind, ProxyError> {
    // After a request body that is not read, it is unknown where the next request starts.
    exchange.max_requests_reached |= !bufs.upload.discard_buffered(&mut connection.read_buf);
    response_filters(connection, exchange, bufs, None, layered).await?;
    Ok(match response_headers(connection, exchange, bufs, None, None)? {
        ResponseKind::Cached(plan) => {
            ResponseKind::File(plan, Box::new(if plan.end_stream { FileBody::default() } else { body }))
        }
        other => other,
    })
}

/// Waits for the disk, for at most as long as for a target.
async fn in_time<C: Downstream, T>(
    Connection { worker, deadline, .. }: &mut Connection<C>,
    exchange: &Exchange,
    work: impl Future<Output = T>,
) -> Result<T, ProxyError> {
    deadline.start(
        &worker.clock,
        TimeoutKind::Upstream,
        exchange.policy().timeouts.effective_response_header(),
    );
    let mut work = pin!(work);
    poll_fn(|cx| match work.as_mut().poll(cx) {
        Poll::Ready(output) => Poll::Ready(Ok(output)),
        Poll::Pending => deadline.poll_expired(&worker.clock, cx).map(|expiry| match expiry {
            Expiry::Deadline => Err(to_proxy_error(&io::ErrorKind::TimedOut.into())),
            Expiry::Aborted => Err(ProxyError::Aborted),
        }),
    })
    .await
}

fn to_proxy_error(error: &io::Error) -> ProxyError {
    match error.kind() {
        io::ErrorKind::PermissionDenied => ProxyError::Files(403, "the file is not readable\n"),
        io::ErrorKind::TimedOut => ProxyError::Files(504, "the disk did not respond in time\n"),
        _ => ProxyError::Files(503, "the files are unavailable\n"),
    }
}

fn empty_response(status: u16, headers: &[(&str, &[u8])]) -> ProxyError {
    let mut header_lines = Vec::new();
    headers.iter().for_each(|(name, value)| write_line(name.as_bytes(), value, &mut header_lines));
    ProxyError::from_response(LocalResponse { status, header_lines, body: Default::default() })
}
