//! HTTP Basic authentication (RFC 7617), verified against bcrypt hashes.
//!
//! Computing a hash takes tens of milliseconds by design, so hashes are computed off the worker threads, and only a few
//! at a time. Client addresses take turns, so one that guesses passwords delays the others by one hash.
//!
//! A result depends only on the password and the user's hash, and is cached under both. It therefore never expires, and
//! is unaffected by changes to other users.

use std::{
    collections::{BTreeMap, HashMap},
    hash::Hash,
    net::IpAddr,
    path::Path,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use flotilla_net::{
    config_files::{
        trust::Entries,
        watch::{self, DisplayPath},
    },
    secret::Secret,
};
use flotilla_spec::Basic;
use quick_cache::unsync::Cache;
use serde::Deserialize as _;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use tokio::sync::Semaphore;

use super::state::{AuthState, Key, Retained, Watched};
use crate::{app_group::Membership, limit::lock};

/// Maximum number of password hashes that are computed concurrently for one app.
const CONCURRENT_HASHES_MAX: usize = 2;
/// Maximum number of different credentials whose checks may be queued or running for one app.
const PENDING_CHECKS_MAX: usize = 256;
/// Maximum number of correct credentials that are cached for one app, and likewise of wrong ones.
const CACHE_ENTRIES_MAX: usize = 10_000;

/// A salted digest of a user name, a password and the user's hash.
type Fingerprint = [u8; 32];
/// The bcrypt hashes, by user name; `None` locks out a user whose line cannot be used.
type Users = BTreeMap<String, Option<Secret<String>>>;

/// Verifies the Basic auth credentials for an app or a route.
pub(crate) struct BasicAuth {
    pub(crate) challenge: String,
    pub(crate) timeout: Duration,
    file: Option<Arc<Watched<Users>>>,
    inline: Users,
    checks: Arc<Checks>,
    membership: Arc<Membership>,
}

/// The password checks of one app.
struct Checks {
    results: Mutex<Results>,
    hash_permits: Arc<Semaphore>,
}

struct Results {
    salt: [u8; 32],
    /// Separate from `wrong`, so that guesses evict no user.
    correct: Cache<Fingerprint, ()>,
    wrong: Cache<Fingerprint, ()>,
    /// Requests with the same credentials take turns at one lock, so only the first computes the hash.
    pending: HashMap<Fingerprint, Weak<tokio::sync::Mutex<()>>>,
    /// The places that each client address has in the queue.
    clients: HashMap<IpAddr, Weak<Semaphore>>,
}

/// Why Basic authentication failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BasicAuthError {
    /// The request's Basic auth credentials are missing or wrong.
    Denied,
    /// The Basic auth password cannot be verified, because too many password checks are already pending.
    Busy,
}

impl BasicAuth {
    pub(super) fn compile(
        config: &Basic,
        file: Option<&Path>,
        app: &Arc<str>,
        membership: &Arc<Membership>,
        state: &AuthState,
    ) -> Result<BasicAuth, String> {
        if config.users.is_empty() && file.is_none() {
            return Err("basic: no users are configured".to_owned());
        }
        let file = file.map(|path| state.watch_trusted("password file", path, Users::new(), read_users));
        let key = Key { source: "passwords".to_owned(), settings: String::new() };
        Ok(BasicAuth {
            challenge: format!("WWW-Authenticate: Basic realm=\"{}\", charset=\"UTF-8\"\r\n", config.realm),
            timeout: config.timeout,
            file: file.transpose()?,
            inline: inline_users(config)?,
            checks: state.share(app, key, Checks::new),
            membership: Arc::clone(membership),
        })
    }

    /// Verifies the Basic auth credentials in the value of an `Authorization` header.
    pub(crate) async fn verify(
        &self,
        client: IpAddr,
        authorization: Option<&[u8]>,
    ) -> Result<(), BasicAuthError> {
        let (name, password) = authorization.and_then(parse_credentials).ok_or(BasicAuthError::Denied)?;
        let file = self.file.as_ref().map(|file| file.value.load_full());
        let lists = [file.as_deref().unwrap_or(&self.inline), &self.inline];
        let own_hash = lists.iter().find_map(|users| users.get(&name)).and_then(Option::as_ref);
        let salt = lock(&self.checks.results).salt;
        let hash_bytes = own_hash.map(|hash| hash.reveal().as_bytes()).unwrap_or_default();
        let fingerprint = fingerprint([&salt, name.as_bytes(), &password, hash_bytes]);
        let cached = || lock(&self.checks.results).get(&fingerprint);
        if let Some(result) = cached() {
            return result;
        }
        let places = Semaphore::new(CONCURRENT_HASHES_MAX);
        let places = share(&mut lock(&self.checks.results).clients, crate::counted_address(client), places)?;
        let place = places.acquire_owned().await;
        let pending =
            share(&mut lock(&self.checks.results).pending, fingerprint, tokio::sync::Mutex::new(()))?;
        let turn = pending.lock_owned().await;
        if let Some(result) = cached() {
            return result;
        }
        // An unknown user is checked against another's hash, so that the time does not reveal which names exist.
        let hash = own_hash.or_else(|| lists.iter().find_map(|users| users.values().flatten().next()));
        let (hash, is_known) = (hash.ok_or(BasicAuthError::Denied)?.clone(), own_hash.is_some());
        let checks = Arc::clone(&self.checks);
        let hash_permit = Arc::clone(&checks.hash_permits).acquire_owned().await;
        // Each app has few checks in this queue, so the apps of a group take turns.
        let group_permit = match self.membership.password_checks() {
            Some(permits) => permits.acquire_owned().await.ok(),
            None => None,
        };
        // If the client stops waiting, the computation keeps its permits and still caches its result.
        let computed = tokio::task::spawn_blocking(move || {
            let _permits = (place, turn, hash_permit, group_permit);
            if bcrypt::verify(&password, hash.reveal()).unwrap_or(false) && is_known {
                lock(&checks.results).correct.insert(fingerprint, ());
                return Ok(());
            }
            lock(&checks.results).wrong.insert(fingerprint, ());
            Err(BasicAuthError::Denied)
        });
        computed.await.unwrap_or(Err(BasicAuthError::Busy))
    }
}

impl Checks {
    fn new() -> Checks {
        let [correct, wrong] = [CACHE_ENTRIES_MAX; 2].map(Cache::new);
        let results = Results {
            salt: Sha256::digest(seed()).into(),
            correct,
            wrong,
            pending: HashMap::new(),
            clients: HashMap::new(),
        };
        Checks { results: Mutex::new(results), hash_permits: Arc::new(Semaphore::new(CONCURRENT_HASHES_MAX)) }
    }
}

impl Retained for Checks {
    fn export(&self) -> Option<Value> {
        let results = lock(&self.results);
        let correct: Vec<_> = results.correct.iter().map(|(key, ())| hex::encode(key)).collect();
        Some(json!([results.salt, correct]))
    }

    fn import(&self, saved: &Value) {
        let Ok((salt, correct)) = <(_, Vec<&str>)>::deserialize(saved) else { return };
        let mut results = lock(&self.results);
        results.salt = salt;
        let correct = correct.iter().filter_map(|key| hex::FromHex::from_hex(key).ok());
        correct.for_each(|key| results.correct.insert(key, ()));
    }
}

impl Results {
    fn get(&self, fingerprint: &Fingerprint) -> Option<Result<(), BasicAuthError>> {
        let correct = self.correct.get(fingerprint).map(|()| Ok(()));
        correct.or_else(|| self.wrong.get(fingerprint).map(|()| Err(BasicAuthError::Denied)))
    }
}

/// Returns the value that pending checks hold for `key`, or else `new`.
fn share<K: Eq + Hash, V>(held: &mut HashMap<K, Weak<V>>, key: K, new: V) -> Result<Arc<V>, BasicAuthError> {
    if let Some(value) = held.get(&key).and_then(Weak::upgrade) {
        return Ok(value);
    }
    held.retain(|_, value| value.strong_count() > 0);
    if held.len() >= PENDING_CHECKS_MAX {
        return Err(BasicAuthError::Busy);
    }
    let value = Arc::new(new);
    held.insert(key, Arc::downgrade(&value));
    Ok(value)
}

/// Checks that the users of a Basic auth configuration can be loaded, and returns the unusable lines of its file.
pub(crate) fn validate_passwords(config: &Basic, file: &Path) -> Result<Vec<String>, String> {
    inline_users(config).and(read_users(file)).map(|users| users.unusable)
}

/// Reads an htpasswd file. As in nginx, text after a second colon is a comment, and a user's first line counts.
fn read_users(path: &Path) -> Result<Entries<Users>, String> {
    let (content, mut users, mut unusable) = (watch::read(path)?, Users::new(), Vec::new());
    let text = String::from_utf8_lossy(content.reveal());
    let lines = text.lines().map(str::trim).zip(1_usize..);
    for (line, number) in lines.filter(|(line, _)| !line.is_empty() && !line.starts_with('#')) {
        let mut parts = line.split(':').map(str::trim);
        let fault = match (parts.next(), parts.next()) {
            (Some(name), Some(_)) if name.contains(char::REPLACEMENT_CHARACTER) => {
                Some("not UTF-8".to_owned())
            }
            (Some(name), Some(hash)) if !name.is_empty() => {
                let fault = check_hash(hash).err().map(|reason| format!("user `{name}`: {reason}"));
                users.entry(name.to_owned()).or_insert(fault.is_none().then(|| Secret::new(hash.to_owned())));
                fault
            }
            _ => Some("not `name:hash`".to_owned()),
        };
        unusable.extend(fault.map(|fault| format!("{}:{number}: {fault}", DisplayPath(path))));
    }
    let count = users.values().flatten().count();
    Entries::new(users, count, unusable)
}

fn inline_users(config: &Basic) -> Result<Users, String> {
    let user = |(name, hash): (&String, &String)| {
        check_hash(hash).map_err(|reason| format!("user `{name}`: {reason}"))?;
        Ok((name.clone(), Some(Secret::new(hash.clone()))))
    };
    config.users.iter().map(user).collect()
}

fn fingerprint(parts: [&[u8]; 4]) -> Fingerprint {
    let add =
        |hash: Sha256, part: &[u8]| hash.chain_update((part.len() as u64).to_be_bytes()).chain_update(part);
    parts.into_iter().fold(Sha256::new(), add).finalize().into()
}

/// Returns random bytes for the salt of fingerprints.
fn seed() -> Vec<u8> {
    use std::hash::{BuildHasher as _, RandomState};
    (0..4_u64).flat_map(|n| RandomState::new().hash_one(n).to_be_bytes()).collect()
}

/// Checks that a password hash is a bcrypt hash: `$2y$10$…`, sixty characters (OpenBSD's modular crypt format). For any
/// other hash, the error names only the algorithm and does not quote the hash.
fn check_hash(hash: &str) -> Result<(), String> {
    const HINT: &str = "make one with `htpasswd -nB NAME`";
    let mut parts = hash.split('$');
    let (before, version, cost, rest) = (parts.next(), parts.next(), parts.next(), parts.next());
    let is_bcrypt = before == Some("") && matches!(version, Some("2a" | "2b" | "2y"));
    let is_complete = rest.is_some_and(|rest| rest.len() == 53) && parts.next().is_none();
    let cost: Option<u32> = cost.and_then(|cost| cost.parse().ok());
    let weak = match hash {
        _ if hash.starts_with("$apr1$") || hash.starts_with("$1$") => "MD5",
        _ if hash.starts_with("{SHA}") || hash.starts_with("{SSHA}") => "SHA-1",
        _ if hash.starts_with("$5$") || hash.starts_with("$6$") => "crypt's SHA-2",
        _ if hash.len() == 13
            && hash.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"./".contains(&byte)) =>
        {
            "crypt's DES"
        }
        _ => "",
    };
    match cost {
        Some(4..=14) if is_bcrypt && is_complete => Ok(()),
        Some(15..) if is_bcrypt && is_complete => {
            Err("a bcrypt cost above 14 is too slow to verify".to_owned())
        }
        _ if is_bcrypt => Err(format!("malformed bcrypt hash: {HINT}")),
        _ if !weak.is_empty() => Err(format!("hashed with {weak}, but only bcrypt is supported: {HINT}")),
        _ => Err(format!("not a bcrypt hash: {HINT}")),
    }
}

/// Parses the user name and password from an `Authorization` header. The name ends at the first colon (RFC 7617 §2).
fn parse_credentials(authorization: &[u8]) -> Option<(String, Vec<u8>)> {
    let (scheme, rest) = authorization.split_at_checked(6)?;
    if !scheme.eq_ignore_ascii_case(b"basic ") {
        return None;
    }
    let mut decoded = STANDARD.decode(rest.trim_ascii()).ok()?;
    let at = decoded.iter().position(|byte| *byte == b':')?;
    let password = decoded.split_off(at + 1);
    decoded.pop();
    Some((String::from_utf8(decoded).ok()?, password))
}

/// Returns the name in a request's credentials, without verifying them.
pub(crate) fn user_name(request: &flotilla_http::head::Head) -> Option<String> {
    Some(parse_credentials(request.get_all_named(b"authorization").next()?)?.0)
}

#[cfg(test)]
mod tests {
    use futures_util::{
        FutureExt as _,
        future::{join, join_all},
    };

    use super::*;

    const CLIENT: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    fn compile(config: &Basic) -> Result<BasicAuth, String> {
        BasicAuth::compile(
            config,
            config.file.as_deref().map(Path::new),
            &"web".into(),
            &Arc::default(),
            &AuthState::default(),
        )
    }

    fn basic(users: &[(&str, &str)]) -> BasicAuth {
        let users = users
            .iter()
            .map(|(name, password)| ((*name).to_owned(), bcrypt::hash(password, 4).unwrap()))
            .collect();
        compile(&Basic { users, ..Basic::default() }).unwrap()
    }

    #[tokio::test]
    async fn a_password_check_waits_only_for_those_of_its_own_group() {
        let (mut groups, membership) = (crate::app_group::Groups::default(), Arc::<Membership>::default());
        let group = crate::GroupConfig { apps: ["web".into()].into(), ..Default::default() };
        groups.replace([("shop".to_owned(), group)].into());
        groups.update("web", &membership);
        let [alone, in_group] = [(); 2].map(|()| basic(&[("ann", "secret")]));
        let (in_group, ann) = (BasicAuth { membership, ..in_group }, credentials("ann:secret"));
        let permits = in_group.membership.password_checks().unwrap();
        let others = permits.forget_permits(usize::MAX);
        let mut waiting = std::pin::pin!(in_group.verify(CLIENT, Some(&ann)));
        tokio::select! {
            biased;
            _ = &mut waiting => panic!("the group had no permit"),
            result = alone.verify(CLIENT, Some(&ann)) => assert!(result.is_ok()),
        }
        assert_eq!(in_group.checks.hash_permits.available_permits(), CONCURRENT_HASHES_MAX - 1);
        permits.add_permits(others);
        assert!(waiting.await.is_ok());
    }

    fn credentials(text: &str) -> Vec<u8> {
        format!("Basic {}", STANDARD.encode(text)).into_bytes()
    }

    #[tokio::test]
    async fn only_correct_credentials_are_accepted() {
        let basic = basic(&[("ann", "secret"), ("bob", "a:b")]);
        for _round in 0..2 {
            for (authorization, expected) in [
                (Some(credentials("ann:secret")), Ok(())),
                (Some(credentials("bob:a:b")), Ok(())),
                (Some(credentials("ann:Secret")), Err(BasicAuthError::Denied)),
                (Some(credentials("ann:a:b")), Err(BasicAuthError::Denied)),
                (Some(credentials("eve:secret")), Err(BasicAuthError::Denied)),
                (Some(credentials("ann")), Err(BasicAuthError::Denied)),
                (Some(b"Basic ???".to_vec()), Err(BasicAuthError::Denied)),
                (Some(b"Bearer x".to_vec()), Err(BasicAuthError::Denied)),
                (None, Err(BasicAuthError::Denied)),
            ] {
                assert_eq!(
                    basic.verify(CLIENT, authorization.as_deref()).await,
                    expected,
                    "{authorization:?}"
                );
            }
        }
    }

    #[tokio::test]
    async fn the_guesses_of_one_address_do_not_hold_up_another() {
        let (basic, ann) = (basic(&[("ann", "secret")]), credentials("ann:secret"));
        let guesses = Vec::from_iter((0..2 * PENDING_CHECKS_MAX).map(|n| credentials(&format!("ann:{n}"))));
        let mut waiting =
            Vec::from_iter(guesses.iter().map(|guess| Box::pin(basic.verify(CLIENT, Some(guess)))));
        waiting.retain_mut(|guess| tokio::task::unconstrained(guess).now_or_never().is_none());
        let other = basic.verify([192, 0, 2, 1].into(), Some(&ann));
        assert_eq!(tokio::time::timeout(Duration::from_secs(30), other).await, Ok(Ok(())));
    }

    #[tokio::test]
    async fn a_full_queue_rejects_guesses_but_not_cached_credentials() {
        let basic = basic(&[("ann", "secret")]);
        assert_eq!(basic.verify(CLIENT, Some(&credentials("ann:secret"))).await, Ok(()));
        let _pending = Vec::from_iter(
            (0..=255).map(|n| share(&mut lock(&basic.checks.results).pending, [n; 32], ().into()).unwrap()),
        );
        assert_eq!(basic.verify(CLIENT, Some(&credentials("ann:guess"))).await, Err(BasicAuthError::Busy));
        assert_eq!(basic.verify(CLIENT, Some(&credentials("ann:secret"))).await, Ok(()));
    }

    #[tokio::test]
    async fn requests_with_the_same_credentials_share_a_check_that_outlives_the_first() {
        let (basic, ann) = (basic(&[("ann", "secret")]), credentials("ann:secret"));
        basic.verify(CLIENT, Some(&ann)).now_or_never();
        // A second computation would wait for this permit forever.
        let others = Arc::clone(&basic.checks.hash_permits).acquire_many_owned(2);
        let requests = join_all((0..2 * PENDING_CHECKS_MAX).map(|_| basic.verify(CLIENT, Some(&ann))));
        let both = tokio::time::timeout(Duration::from_secs(30), join(others, requests));
        assert!(both.await.unwrap().1.iter().all(Result::is_ok));
    }

    #[tokio::test(start_paused = true)]
    async fn a_result_lasts_as_long_as_the_hash_of_its_user() {
        let [first, second] = ["secret", "other"].map(|password| bcrypt::hash(password, 4).unwrap());
        let start = |state: &AuthState, users: &[(&str, &String)]| {
            let users = users.iter().map(|(name, hash)| ((*name).to_owned(), (*hash).clone())).collect();
            let config = Basic { users, ..Basic::default() };
            BasicAuth::compile(&config, None, &"web".into(), &Arc::default(), state).unwrap()
        };
        let (old, new, ann) = (AuthState::default(), AuthState::default(), credentials("ann:secret"));
        let without_ann = start(&old, &[("bob", &first)]);
        assert_eq!(without_ann.verify(CLIENT, Some(&ann)).await, Err(BasicAuthError::Denied));
        assert_eq!(start(&old, &[("ann", &first)]).verify(CLIENT, Some(&ann)).await, Ok(()));
        assert_eq!(without_ann.verify(CLIENT, Some(&ann)).await, Err(BasicAuthError::Denied));
        assert_eq!(
            start(&old, &[("ann", &second)]).verify(CLIENT, Some(&ann)).await,
            Err(BasicAuthError::Denied)
        );
        tokio::time::advance(Duration::from_secs(3600)).await;
        let successors = [&old, &new].map(|state| start(state, &[("ann", &first), ("bob", &second)]));
        crate::auth::state::import(new.by_name(), &crate::auth::state::export(old.by_name()));
        for basic in successors {
            basic.checks.hash_permits.forget_permits(usize::MAX);
            assert_eq!(basic.verify(CLIENT, Some(&ann)).now_or_never(), Some(Ok(())));
        }
    }

    #[tokio::test]
    async fn an_htpasswd_file_is_parsed_as_in_other_servers() {
        let hash = |password: &str, version: &str| {
            bcrypt::hash(password, 4).unwrap().replacen("$2b$", &format!("${version}$"), 1)
        };
        let (first, second, third) = (hash("newer", "2y"), hash("secret", "2a"), hash("third", "2b"));
        let content = format!(
            "\u{feff}# staff\r\n\r\nann:{first}\r\nann:{second}\r\n  bob : {third} \r\neve:{second}:a comment: of nginx"
        );
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), content).unwrap();
        let users = [("ann".to_owned(), third.clone()), ("joe".to_owned(), third)].into();
        let config = Basic { file: Some(file.path().display().to_string()), users, ..Basic::default() };
        let basic = compile(&config).unwrap();
        for (text, expected) in [
            ("ann:newer", Ok(())),
            ("ann:secret", Err(BasicAuthError::Denied)),
            ("ann:third", Err(BasicAuthError::Denied)),
            ("bob:third", Ok(())),
            ("eve:secret", Ok(())),
            ("joe:third", Ok(())),
        ] {
            assert_eq!(basic.verify(CLIENT, Some(&credentials(text))).await, expected, "{text}");
        }
        assert!(!format!("{config:?}").contains("$2"), "hashes must be redacted");
    }

    #[tokio::test]
    async fn an_unusable_line_locks_out_its_user_and_no_other() {
        let (hash, file) = (bcrypt::hash("secret", 4).unwrap(), tempfile::NamedTempFile::new().unwrap());
        let text = format!("ann:$apr1$a$b\nann:{hash}\nrubbish\nbob:{hash}\njoe:!{hash}\n");
        std::fs::write(file.path(), [text.as_bytes(), b"# f\xfcr\nj\xfcrg:", hash.as_bytes()].concat())
            .unwrap();
        let users = [("joe".to_owned(), hash)].into();
        let config = Basic { file: Some(file.path().display().to_string()), users, ..Basic::default() };
        let basic = compile(&config).unwrap();
        for name in ["ann", "bob", "joe", "j\u{fffd}rg"] {
            let result = basic.verify(CLIENT, Some(&credentials(&format!("{name}:secret")))).await;
            assert_eq!(result.is_ok(), name == "bob", "{name}");
        }
        let unusable = validate_passwords(&config, file.path()).unwrap();
        let lines = unusable.iter().map(|fault| fault.split(':').nth(1).unwrap());
        assert_eq!(Vec::from_iter(lines), ["1", "3", "5", "7"]);
    }

    #[test]
    fn file_errors_do_not_reveal_the_content() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let config = Basic { file: Some(file.path().display().to_string()), ..Basic::default() };
        for (line, expected) in [
            ("hidden", ":2: not `name:hash`"),
            (":hidden", ":2: not `name:hash`"),
            ("ann:hidden", ":2: user `ann`: not a bcrypt hash: make one with `htpasswd -nB NAME`"),
            (
                "ann:$apr1$hidden$hidden",
                ":2: user `ann`: hashed with MD5, but only bcrypt is supported: make one with `htpasswd -nB NAME`",
            ),
            ("ann:{SHA}hidden", "hashed with SHA-1"),
            ("ann:$6$hidden", "hashed with crypt's SHA-2"),
            ("ann:hiddenhidden1", "hashed with crypt's DES"),
            ("ann:$2y$05$hidden", "malformed bcrypt hash"),
        ] {
            std::fs::write(file.path(), format!("# staff\n{line}\n")).unwrap();
            let error = compile(&config).map(drop).unwrap_err();
            assert!(error.contains(expected) && !error.contains("hidden"), "{line}: {error}");
        }
    }

    #[test]
    fn only_bcrypt_hashes_are_accepted() {
        let rest = "a".repeat(53);
        for (hash, is_valid) in [
            (format!("$2y$10${rest}"), true),
            (format!("$2b$04${rest}"), true),
            (format!("$2y$31${rest}"), false),
            (format!("$2y$10${rest}a"), false),
            (format!("$apr1$10${rest}"), false),
            ("secret".to_owned(), false),
            (String::new(), false),
        ] {
            assert_eq!(check_hash(&hash).is_ok(), is_valid, "{hash}");
        }
    }
}
