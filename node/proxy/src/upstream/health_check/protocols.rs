//! The ready-made health checks. Each ends where a real client may end, so that the server logs and counts no error.

use flotilla_spec::{Check, ReplicationRole};

use super::{
    CheckError, FailureKind, Stage, TlsParams,
    dialogue::{Connection, text_or_secret},
};
use crate::upstream::{EndpointError, lineage::Lineage};

pub(super) const INVALID: &str = "the response is not in the protocol of the check";
const FULL: &str = "the server has no connection left to show its role";
const NO_TLS: &str = "the server does not offer TLS";
const QUOTED_CHARS_MAX: usize = 160;

/// Passes when the server requests a password, as `pg_isready` does, or has started the session without one.
pub(super) async fn postgres(
    connection: &mut Connection,
    check: &Check,
    tls: Option<TlsParams>,
) -> Result<(), CheckError> {
    const SSL_REQUEST: &[u8] = b"\0\0\0\x08\x04\xd2\x16\x2f";
    const VERSION_3: &str = "\0\x03\0\0";
    const TOO_MANY_CONNECTIONS: &[u8] = b"53300";
    /// PgBouncer has one SQLSTATE for all its errors.
    const POOLER_FULL: &[u8] = b"no more connections allowed";
    const TERMINATE: &[u8] = b"X\0\0\0\x04";
    if let Some(tls) = tls {
        connection.send(SSL_REQUEST).await?;
        if connection.take(1).await? != b"S" {
            return Err(NO_TLS.into());
        }
        connection.start_tls(tls).await?;
    }
    let [user, database] = [&check.user, &check.database].map(|name| name.as_deref().unwrap_or("postgres"));
    let startup =
        format!("{VERSION_3}user\0{user}\0database\0{database}\0application_name\0flotilla-check\0\0");
    connection.send(&[&length(startup.len() + 4)?.to_be_bytes(), startup.as_bytes()].concat()).await?;
    loop {
        let &[kind, a, b, c, d] = &connection.take(5).await?[..] else { return Err(INVALID.into()) };
        let body = connection.take((u32::from_be_bytes([a, b, c, d]) as usize).saturating_sub(4)).await?;
        match kind {
            b'R' if body != [0; 4] => return Ok(()),
            b'Z' => return connection.send(TERMINATE).await,
            b'E' => {
                let field =
                    |kind| body.split(|byte| *byte == 0).find_map(|field| field.strip_prefix(&[kind]));
                // A full server works for the clients that it has.
                let message = field(b'M').unwrap_or_default();
                let is_full = field(b'C') == Some(TOO_MANY_CONNECTIONS) || message.starts_with(POOLER_FULL);
                return if is_full { Ok(()) } else { Err(quote(message).into()) };
            }
            _ => {}
        }
    }
}

/// A full server passes, as with PostgreSQL.
pub(super) async fn mysql(
    connection: &mut Connection,
    check: &Check,
    tls: Option<TlsParams>,
    stage: &mut Stage,
) -> Result<(), CheckError> {
    const TOO_MANY_CONNECTIONS: u16 = 1040;
    *stage = Stage::Handshake;
    let result = mysql_session(connection, check, tls).await;
    if matches!(result, Err(MysqlError::Server(..))) || !connection.has_received() {
        // The server has ended it.
        *stage = Stage::Other;
    }
    match result {
        Ok(()) | Err(MysqlError::Server(TOO_MANY_CONNECTIONS, _)) => Ok(()),
        Err(MysqlError::Server(_, reason)) => Err(reason.into()),
        Err(MysqlError::Other(error)) => Err(error),
    }
}

enum MysqlError {
    /// An error packet, with its code.
    Server(u16, String),
    Other(CheckError),
}

impl<E: Into<CheckError>> From<E> for MysqlError {
    fn from(error: E) -> Self {
        Self::Other(error.into())
    }
}

/// Logs in without a password, and quits. After 100 handshakes without a login, the server would block the node.
async fn mysql_session(
    connection: &mut Connection,
    check: &Check,
    tls: Option<TlsParams>,
) -> Result<(), MysqlError> {
    /// `CLIENT_LONG_PASSWORD`, `CLIENT_PROTOCOL_41`, `CLIENT_SECURE_CONNECTION` and `CLIENT_PLUGIN_AUTH`.
    const CAPABILITIES: u32 = 0x1 | 0x200 | 0x8000 | 0x8_0000;
    const CLIENT_SSL: u32 = 0x800;
    const UTF8MB4: u8 = 45;
    const COM_QUIT: u8 = 1;
    let (mut sequence, greeting) = receive_packet(connection).await?;
    if greeting.first() != Some(&10) {
        return Err(INVALID.into());
    }
    // After the version come 4 bytes of connection id, 8 of a challenge, a zero, and the capabilities.
    let flags = memchr::memchr(0, &greeting).and_then(|version_end| greeting.get(version_end + 15));
    let offers_tls = flags.is_some_and(|flags| u32::from(*flags) << 8 & CLIENT_SSL != 0);
    if tls.is_some() && !offers_tls {
        return Err(NO_TLS.into());
    }
    let capabilities = if tls.is_some() { CAPABILITIES | CLIENT_SSL } else { CAPABILITIES };
    let head = [&capabilities.to_le_bytes()[..], &0xffff_u32.to_le_bytes(), &[UTF8MB4], &[0; 23]].concat();
    if let Some(tls) = tls {
        send_packet(connection, sequence, &head).await?;
        sequence = sequence.wrapping_add(1);
        connection.start_tls(tls).await?;
    }
    let user = check.user.as_deref().unwrap_or_default();
    send_packet(connection, sequence, &[&head, user.as_bytes(), b"\0\0mysql_native_password\0"].concat())
        .await?;
    loop {
        let (sequence, response) = receive_packet(connection).await?;
        match response.first() {
            Some(0) => return Ok(send_packet(connection, 0, &[COM_QUIT]).await?),
            // The account has another authentication plugin, which also takes an empty password as an empty packet.
            Some(0xfe) => send_packet(connection, sequence, &[]).await?,
            _ => return Err("the account must have no password".into()),
        }
    }
}

/// Returns the sequence number for the reply, and the payload. An error packet is an error.
async fn receive_packet(connection: &mut Connection) -> Result<(u8, Vec<u8>), MysqlError> {
    let &[a, b, c, sequence] = &connection.take(4).await?[..] else { return Err(INVALID.into()) };
    let payload = connection.take(u32::from_le_bytes([a, b, c, 0]) as usize).await?;
    match &payload[..] {
        [0xff, a, b, b'#', _, _, _, _, _, message @ ..] | [0xff, a, b, message @ ..] => {
            Err(MysqlError::Server(u16::from_le_bytes([*a, *b]), quote(message)))
        }
        _ => Ok((sequence.wrapping_add(1), payload)),
    }
}

async fn send_packet(connection: &mut Connection, sequence: u8, payload: &[u8]) -> Result<(), CheckError> {
    let [a, b, c, _] = length(payload.len())?.to_le_bytes();
    connection.send(&[&[a, b, c, sequence], payload].concat()).await
}

pub(super) async fn redis(connection: &mut Connection, check: &Check) -> Result<Option<Lineage>, CheckError> {
    match redis_session(connection, check).await {
        Err(error) if error.kind == FailureKind::Full && check.role.is_none() => Ok(None),
        result => result,
    }
}

async fn redis_session(connection: &mut Connection, check: &Check) -> Result<Option<Lineage>, CheckError> {
    if let Some(password) = &check.password {
        let password = text_or_secret(password)?;
        let user = check.user.iter().map(String::as_bytes);
        let words = Vec::from_iter([&b"AUTH"[..]].into_iter().chain(user).chain([&password[..]]));
        // An error may repeat the arguments.
        let code = |error: String| format!("AUTH failed: {}", error.split(' ').next().unwrap_or_default());
        command(connection, &words).await?.map_err(code)?;
    }
    // Unlike INFO, this fails while the server loads its data.
    if command(connection, &[b"PING"]).await?? != b"PONG" {
        return Err(INVALID.into());
    }
    let Some(role) = check.role else { return Ok(None) };
    let info = command(connection, &[b"INFO", b"replication"]).await??;
    let has = |line: &str| String::from_utf8_lossy(&info).lines().any(|other| other == line);
    match (role == ReplicationRole::Primary, has("role:master")) {
        (true, false) | (false, true) => {
            Err(CheckError { kind: FailureKind::Other, reason: EndpointError::WrongRole { expected: role } })
        }
        (false, false) if !has("master_link_status:up") => Err("it is not connected to its primary".into()),
        (false, false) => Ok(None),
        (true, true) => {
            let stats = command(connection, &[b"INFO", b"stats"]).await??;
            Ok(Lineage::parse(&String::from_utf8_lossy(&[&info[..], &stats].concat())))
        }
    }
}

/// Returns the server's string, or its error.
async fn command(
    connection: &mut Connection,
    words: &[&[u8]],
) -> Result<Result<Vec<u8>, String>, CheckError> {
    let mut request = format!("*{}\r\n", words.len()).into_bytes();
    for word in words {
        request.extend([format!("${}\r\n", word.len()).as_bytes(), word, b"\r\n"].concat());
    }
    connection.send(&request).await?;
    match connection.take_through(b"\r\n").await?.trim_ascii_end() {
        [b'+', text @ ..] => Ok(Ok(text.to_vec())),
        error if error.starts_with(b"-ERR max number of clients") => {
            Err(CheckError::new(FailureKind::Full, FULL))
        }
        [b'-', error @ ..] => Ok(Err(quote(error))),
        [b'$', digits @ ..] => {
            let count: usize = String::from_utf8_lossy(digits).parse().map_err(|_| INVALID)?;
            connection.take(count.saturating_add(2)).await.map(Ok)
        }
        _ => Err(INVALID.into()),
    }
}

/// Passes on the greeting 220. A server that refuses service also expects QUIT (RFC 5321 §3.1).
pub(super) async fn smtp(connection: &mut Connection) -> Result<(), CheckError> {
    let greeting = last_line(connection).await?;
    let quit = async {
        connection.send(b"QUIT\r\n").await?;
        last_line(connection).await
    };
    let _reply = quit.await;
    if greeting.starts_with(b"220") { Ok(()) } else { Err(quote(&greeting).into()) }
}

async fn last_line(connection: &mut Connection) -> Result<Vec<u8>, CheckError> {
    loop {
        let line = connection.take_through(b"\n").await?;
        match line[..] {
            [b'2'..=b'5', _, _, b'-', ..] => {}
            [b'2'..=b'5', _, _, ..] => return Ok(line),
            _ => return Err(INVALID.into()),
        }
    }
}

fn length(bytes: usize) -> Result<u32, CheckError> {
    u32::try_from(bytes).map_err(|error| error.to_string().into())
}

/// Makes a server's message safe for logs and terminals.
fn quote(message: &[u8]) -> String {
    let printable = |byte: &u8| if matches!(byte, b' '..=b'~') { char::from(*byte) } else { '?' };
    message.trim_ascii().iter().take(QUOTED_CHARS_MAX).map(printable).collect()
}
