//! Answers the client: with the response of an endpoint, with a tunnel, or with the proxy's own words.

use std::{future::poll_fn, rc::Rc, task::Poll};

use super::{Exchange, Parts, Then};
use crate::{
    config::ContentCoding,
    http::{
        ask::{Answered, Upload},
        body::{Encode, Framing, Medium as _, Outgoing},
        compress::{self, Coding, Packer},
        connection::{Client, Close, Connection, Tunnel},
        deadline::Awaited,
        error_page,
        filter::Direction,
        head::{Head, Tag},
        headers::{self, Outward},
        layered::Layered,
        refusal::Refusal,
        reply::{Answer, is_bodiless},
        transfer::{self, Transfer},
    },
    log::Reason,
    serving::{generation::LocalServing, session::End},
};

/// What follows the head of an endpoint's response.
pub(super) enum Behind {
    Body(Answered, Reused),
    Tunnel(Then),
}

/// Passes the response head through the layers and the filters.
pub(super) async fn response_filters<C: Client>(
    connection: &mut Connection<C>,
    exchange: &mut Exchange,
    response: &mut Head,
    answered: &Answered,
    layered: Option<Layered>,
) -> Result<(), Refusal> {
    if let Some(layered) = layered {
        layered.end(response, &connection.deadline, &connection.worker.clock).await?;
    }
    if let Some(filtered) = &mut exchange.filtered {
        let bodiless = exchange.is_head || is_bodiless(response.status());
        let body = headers::check_response(response, bodiless).map_err(Refusal::Upstream)?;
        let endpoint = answered.in_flight.0.address.to_string();
        exchange.is_resized = filtered.respond(response, body, Some(endpoint), &connection.deadline).await?;
    }
    Ok(())
}

/// Applies error pages and the route's `response_headers`, and sends or queues the response head.
pub(super) fn response_headers<C: Client>(
    connection: &mut Connection<C>,
    exchange: &mut Exchange,
    parts: &mut Parts,
    answered: Answered,
) -> Result<Behind, Refusal> {
    let Parts { request, response, download, .. } = parts;
    let local = &exchange.serving.local;
    if let Some(page) = error_page::instead_of(&local.generation.config.error_pages, request, response) {
        error_page::skip(answered, response, download, exchange.is_head, &connection.worker, &local.cells);
        return Err(Refusal::answer_with(page));
    }
    let reused = write_head(connection, exchange, parts, &answered)?;
    if C::IS_FRAMED && connection.io.send_head(&parts.response, reused.is_whole).is_err() {
        return Err(Refusal::Gone);
    }
    Ok(Behind::Body(answered, reused))
}

/// Which connections can be used again after a response, and how its body goes out.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reused {
    /// Whether the connection to the endpoint can carry another request, as far as the response says.
    link: bool,
    /// Whether the connection to the client can carry another request.
    client: bool,
    /// How the body is compressed on its way to the client; `None`: it is not.
    squeezed: Option<ContentCoding>,
    /// Whether the response has no body.
    is_whole: bool,
}

/// Makes the head of a response ready for the client, and decides what becomes of both connections afterwards.
fn write_head<C: Client>(
    connection: &Connection<C>,
    exchange: &mut Exchange,
    parts: &mut Parts,
    answered: &Answered,
) -> Result<Reused, Refusal> {
    let Parts { request, response, download, down, granted, .. } = parts;
    let bodiless = exchange.is_head || matches!(response.status(), 204 | 304);
    let framing = headers::check_response(response, bodiless).map_err(Refusal::Upstream)?;
    let is_http10 = request.is_http10();
    let coding = match &exchange.serving.local.generation.config.compression {
        // A route that sets `Content-Encoding` itself knows better.
        Some(config) if !is_http10 && !exchange.sets_coding() => {
            // RFC 9110 §9.3.2: the answer to a HEAD has the fields that the answer to a GET would have, so the body of
            // that one decides.
            let body = if exchange.is_head { headers::check_response(response, false) } else { Ok(framing) };
            compress::choose(config, response, body.unwrap_or(framing), exchange.wanted)
        }
        Some(_) | None => Coding::AsItIs,
    };
    let squeezed = match coding {
        Coding::Is(coding) if !exchange.is_head => Some(coding),
        Coding::Is(_) | Coding::Varies | Coding::AsItIs => None,
    };
    let has_length = matches!(framing, Framing::Length(_)) && squeezed.is_none() && !exchange.is_resized;
    // Decided only now, because it may have changed while the endpoint took its time. If the client was never asked for
    // its body, it is unknown where its next request begins.
    let closes = C::IS_FRAMED
        || exchange.is_over
        || exchange.is_last
        || connection.is_unwanted()
        || answered.upload == Upload::Waiting
        || exchange.connect && !connection.held.is_empty()
        || is_http10 && !has_length;
    let chunked = !has_length && !is_http10 && !C::IS_FRAMED;
    let link = !headers::is_last(response) && framing != Framing::UntilClose;
    let date = connection.worker.date.at(connection.worker.clock.now());
    let outward = Outward {
        // RFC 9110 §15.5.22: a 426 names the protocols that it requires. HTTP/2 and HTTP/3 have no such header.
        upgrade: !C::IS_FRAMED && response.status() == 426 && response.has(Tag::Upgrade),
        chunked,
        connection: match (closes, is_http10) {
            (true, _) if C::IS_FRAMED => None,
            (true, _) => Some("close"),
            (false, true) => Some("keep-alive"),
            (false, false) => None,
        },
        date: &date,
    };
    headers::sanitize_response(response, &outward);
    if let Some(port) = exchange.http3 {
        headers::announce_http3(response, port);
    }
    if let Some(treatment) = exchange.treatment() {
        treatment.response.apply(response);
    }
    granted.apply(response);
    compress::announce(coding, response);
    let out = down.begin(if chunked { Encode::Chunked } else { Encode::Plain });
    if !C::IS_FRAMED {
        response.write_status_line(out);
        response.write_fields(out);
        out.extend_from_slice(b"\r\n");
    }
    // In frames, trailers may follow a body of known length. The status of a gRPC call is one.
    let may_trail = C::IS_FRAMED && response.facts().is_framed && !bodiless;
    let framing = if may_trail { Framing::UntilClose } else { framing };
    download.begin_response(framing, 0);
    exchange.status = response.status();
    let first_byte = exchange.start.elapsed();
    exchange.cells().first_byte.record(first_byte);
    exchange.first_byte = Some(first_byte);
    let is_whole = framing == Framing::Length(0);
    Ok(Reused { link, client: !closes, squeezed, is_whole })
}

/// Carries the response to the client, and what is left of the request to the endpoint.
#[expect(clippy::manual_async_fn, reason = "that has room for its arguments twice")]
pub(super) fn stream<C: Client>(
    connection: &mut Connection<C>,
    exchange: &mut Exchange,
    parts: &mut Parts,
    answered: Answered,
    reused: Reused,
) -> impl Future<Output = Then> {
    async move {
        let serving = Rc::clone(&exchange.serving);
        let (local, cells) = (&serving.local, &serving.local.cells);
        let Connection { io, held, worker, deadline, .. } = connection;
        let Parts { request, response, upload, up, download, down, .. } = parts;
        deadline.enter(&worker.clock, Awaited::Body, local.generation.config.timeouts.stream_idle);
        let uploaded = upload.bytes();
        let coding = local.generation.config.compression.as_ref().zip(reused.squeezed);
        let packer = coding.map(|(config, coding)| Box::new(Packer::new(coding, config).in_turns()));
        let filters = exchange.filtered.as_ref().is_some_and(|filtered| filtered.reads(Direction::Response));
        let is_bare = packer.is_none() && !filters;
        down.let_splice(is_bare && io.is_plain() && answered.link.stream.is_plain());
        down.is_last = exchange.is_last;
        let mut transfer = Transfer {
            io,
            held,
            worker,
            deadline,
            cells,
            answered,
            upload,
            up,
            download,
            down,
            packer,
            filtered: exchange.filtered.as_deref_mut(),
            timeouts: &local.generation.config.timeouts,
            state: transfer::State::default(),
        };
        let broken = poll_fn(|cx| {
            let moved = transfer.poll(cx);
            if C::IS_FRAMED && moved.is_pending() && response.facts().is_framed {
                // A stream of gRPC may wait for days, and its heads have gone out.
                (*request, *response) = Default::default();
                transfer.up.shrink(0);
            }
            moved
        })
        .await;
        let Transfer { packer, state, held, answered, upload, download, down, .. } = transfer;
        if let (true, Some(tally)) = (state.has_broken_off, &serving.tally) {
            tally.reset();
        }
        cells.request_bytes.add(upload.bytes() - uploaded);
        cells.response_bytes.add(download.bytes());
        if packer.is_some() {
            cells.compressed.one();
            cells.compressed_bytes.add(download.bytes());
        }
        if !state.has_waited {
            exchange.whole = exchange.first_byte;
        }
        if let Some(draft) = &mut exchange.draft {
            // What compression leaves is known only together with the head.
            draft.moved(upload.bytes(), if packer.is_some() { down.moved() } else { download.bytes() });
            draft.end_with(why(broken.as_ref()));
        }
        if let Some(close) = broken {
            return Then::Close(close);
        }
        let sent = answered.upload;
        let has_heard_all = (sent == Upload::Done || sent != Upload::Waiting && upload.skip(held))
        // After a CONNECT that was refused, bytes meant for the tunnel are no request.
        && (!exchange.connect || held.is_empty());
        answered.release(worker, reused.link);
        match (reused.client && has_heard_all, exchange.is_last && has_heard_all) {
            (true, _) => Then::Next,
            (false, true) => Then::Close(Close::Done),
            (false, false) => Then::Close(Close::Politely),
        }
    }
}

/// Why the log says that a response ended. `broken`: what became of the connection because it is not complete.
fn why(broken: Option<&Close>) -> Reason {
    match broken {
        None => Reason::Done,
        Some(Close::BrokeOff) => Reason::TargetBroke,
        Some(Close::Reset(end)) => (*end).into(),
        Some(_) => Reason::ClientGone,
    }
}

/// Passes on the 101, or the 2xx to a CONNECT, and turns both connections into a tunnel.
pub(super) async fn switch<C: Client>(
    connection: &mut Connection<C>,
    exchange: &mut Exchange,
    parts: &mut Parts,
    answered: Answered,
) -> Result<Then, Refusal> {
    if !exchange.upgrade && parts.response.status() == 101 {
        return Err(Refusal::Upstream("the endpoint changed the protocol unasked\n"));
    }
    let serving = Rc::clone(&exchange.serving);
    let Parts { response, download, down, granted, .. } = parts;
    let date = connection.worker.date.at(connection.worker.clock.now());
    if exchange.connect {
        // RFC 9110 §9.3.6: neither a length nor a transfer encoding means anything here. `sanitize_response` removes
        // the encoding.
        response.retain(|field| field.tag != Tag::ContentLength);
    }
    let outward = Outward { upgrade: exchange.upgrade, chunked: false, connection: None, date: &date };
    headers::sanitize_response(response, &outward);
    granted.apply(response);
    let out = down.begin(Encode::Plain);
    response.write_status_line(out);
    response.write_fields(out);
    out.extend_from_slice(b"\r\n");
    download.begin(Framing::Length(0), 0);
    exchange.status = response.status();
    let first_byte = exchange.start.elapsed();
    exchange.cells().first_byte.record(first_byte);
    if let Some(end) = write_out(connection, &serving, down).await {
        return Ok(Then::Close(Close::Reset(end)));
    }
    let Some((upstream, early, active)) = answered.link.into_stream(&connection.worker.buffers) else {
        return Ok(Then::Close(Close::Reset(End::Reset)));
    };
    let idle = serving.local.generation.config.timeouts.tunnel;
    let pin = exchange.pin.take().expect("a request is pinned until it is answered");
    let mut draft = exchange.draft.take();
    if let Some(draft) = &mut draft {
        draft.become_tunnel(exchange.status, exchange.route, first_byte, exchange.start);
    }
    let tunnel = Tunnel { upstream, early, idle, pin, in_flight: answered.in_flight, active, draft };
    Ok(Then::Close(Close::Tunnel(Box::new(tunnel))))
}

/// Writes all of a message without a body. Returns why it could not, or `None`.
async fn write_out<C: Client>(
    connection: &mut Connection<C>,
    serving: &LocalServing,
    down: &mut Outgoing,
) -> Option<End> {
    let Connection { io, worker, deadline, .. } = connection;
    if C::IS_FRAMED {
        return io.answer(down.text()).err().map(|_gone| End::Reset);
    }
    deadline.enter(&worker.clock, Awaited::Body, serving.local.generation.config.timeouts.stream_idle);
    poll_fn(|cx| match down.poll_head(cx, io, &serving.local.cells.sent_client) {
        Poll::Ready(Ok(())) => Poll::Ready(None),
        Poll::Ready(Err(_)) => Poll::Ready(Some(End::Reset)),
        Poll::Pending => deadline.poll_expired(&worker.clock, cx).map(|expired| Some(expired.into())),
    })
    .await
}

/// Answers a request without an endpoint.
pub(super) async fn refuse<C: Client>(
    connection: &mut Connection<C>,
    exchange: &mut Exchange,
    parts: &mut Parts,
    mut refusal: Refusal,
) -> Then {
    let ends_connection = refusal.ends_connection();
    let pages = &exchange.serving.local.generation.config.error_pages;
    let mut page = error_page::of_refusal(pages, &refusal, &parts.request);
    if exchange.filtered.is_some() && !matches!(refusal, Refusal::Gone | Refusal::Cut) {
        page = Box::pin(filter_local(connection, exchange, &parts.request, &mut refusal, page)).await;
    }
    if let Some(draft) = &mut exchange.draft {
        draft.refuse(refusal.reason());
    }
    match refusal {
        Refusal::Gone => return Then::Close(Close::Reset(End::Reset)),
        Refusal::Cut => return Then::Close(Close::Reset(End::Cut)),
        _ => {}
    }
    let serving = Rc::clone(&exchange.serving);
    let Parts { request, upload, down, .. } = parts;
    // Bytes behind a CONNECT may be meant for the tunnel, so none of them are read as a request.
    let has_heard_all = !ends_connection && !exchange.connect && upload.skip(&mut connection.held);
    let goes_on = has_heard_all && !exchange.is_over && !exchange.is_last && !connection.is_unwanted();
    let out = down.begin(Encode::Plain);
    let again = refusal.retry_after();
    let given = match &refusal {
        Refusal::Answer(answer) => Some(&**answer),
        _ => None,
    };
    let (status, head) = match page.as_ref().or(given) {
        Some(answer) => {
            let date = connection.worker.date.at(connection.worker.clock.now());
            let says = Refusal::connection(request.is_http10(), goes_on);
            (answer.status, answer.write(&date, says, out))
        }
        None => {
            let (status, text) = refusal.answer();
            (status, Refusal::write(status, request.is_http10(), goes_on, again, &text, out))
        }
    };
    out.truncate(if exchange.is_head { head } else { out.len() });
    if let Some(draft) = &mut exchange.draft {
        draft.moved(upload.bytes(), (out.len() - head) as u64);
    }
    exchange.status = status;
    if let Some(end) = write_out(connection, &serving, down).await {
        return Then::Close(Close::Reset(end));
    }
    if goes_on { Then::Next } else { Then::Close(Close::Politely) }
}

/// Passes a local response through the filters: `page` if there is one, otherwise that of `refusal`. Returns what is sent
/// instead of the latter. If a filter fails or responds itself, that replaces `refusal`.
async fn filter_local<C: Client>(
    connection: &mut Connection<C>,
    exchange: &mut Exchange,
    request: &Head,
    refusal: &mut Refusal,
    page: Option<Answer>,
) -> Option<Answer> {
    let Some(filtered) = &mut exchange.filtered else { return page };
    let config = &exchange.serving.local.generation.config;
    let Connection { worker, deadline, .. } = connection;
    deadline.enter(&worker.clock, Awaited::Upstream, config.timeouts.response_header);
    let response = page.unwrap_or_else(|| refusal.to_response());
    match filtered.local_response(&response, exchange.is_head, deadline).await {
        Ok(changed) => Some(changed.unwrap_or(response)),
        Err(replacement) => {
            *refusal = replacement;
            error_page::of_refusal(&config.error_pages, refusal, request)
        }
    }
}
