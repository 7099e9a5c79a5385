//! HTTP Basic authentication (RFC 7617), verified against bcrypt hashes.
//!
//! Computing a hash takes tens of milliseconds by design, so hashes are computed off the worker threads, and only a few
//! at a time. A client that guesses passwords delays other uncached checks, but not users whose credentials are cached.
//!
//! The control task reloads the password file when it changes. Results that were cached for the old hashes are then
//! discarded.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use arc_swap::ArcSwap;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use sha2::{Digest as _, Sha256};
use tokio::{sync::Semaphore, time::Instant};

use crate::{
    app_group::Membership,
    config::BasicConfig,
    filesystem::watch::{self, ChangeDetector, DisplayPath, FileStamp},
    secret::Secret,
};

/// Maximum number of password hashes that are computed concurrently for Basic authentication.
const CONCURRENT_HASHES_MAX: usize = 2;
/// Maximum number of Basic auth password checks that may be queued or running.
const PENDING_CHECKS_MAX: usize = 256;
/// Maximum number of cached password verification results for Basic authentication, in total over both halves of the
/// cache (recent and older entries).
const CACHE_ENTRIES_MAX: usize = 10_000;
/// How long the result of a Basic auth password check is cached. After that the password is verified again, even though
/// its stored hash is unchanged.
const CACHE_TTL: Duration = Duration::from_secs(300);

/// A keyed hash of a Basic auth user name and password, which reveals neither. It is the key under which verification
/// results are cached.
type Fingerprint = [u8; 32];
type Hash = Secret<Arc<str>>;

/// Verifies the Basic auth credentials for one app.
pub(crate) struct BasicAuth {
    pub(crate) challenge: String,
    pub(crate) timeout: Duration,
    config: BasicConfig,
    users: ArcSwap<Users>,
    stamps: ChangeDetector,
    secret: [u8; 32],
    hash_permits: Arc<Semaphore>,
    queue_permits: Arc<Semaphore>,
    membership: Arc<Membership>,
}

/// The Basic auth users with their password hashes, and a cache of password verification results.
struct Users {
    hashes: BTreeMap<String, Hash>,
    /// A dummy bcrypt hash that the passwords of unknown Basic auth users are verified against, so that response time
    /// does not reveal which user names exist.
    dummy_hash: Hash,
    cache: Mutex<VerdictCache>,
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
    pub(super) fn compile(config: &BasicConfig, membership: Arc<Membership>) -> Result<BasicAuth, String> {
        let stamps = ChangeDetector::new(file_stamps(config));
        let users = Users::read(config)?;
        let mut secret = [0; 32];
        secret.copy_from_slice(&Sha256::digest(seed()));
        Ok(BasicAuth {
            challenge: format!("WWW-Authenticate: Basic realm=\"{}\", charset=\"UTF-8\"\r\n", config.realm),
            timeout: config.timeout,
            config: config.clone(),
            users: ArcSwap::from_pointee(users),
            stamps,
            secret,
            hash_permits: Arc::new(Semaphore::new(CONCURRENT_HASHES_MAX)),
            queue_permits: Arc::new(Semaphore::new(PENDING_CHECKS_MAX)),
            membership,
        })
    }

    pub(super) fn has_file(&self) -> bool {
        self.config.file.is_some()
    }

    /// Reloads the Basic auth password file if it has changed. If the file is invalid, its last valid content stays in
    /// use.
    pub(super) fn refresh(&self, app: &str) {
        if !self.stamps.detect_change(file_stamps(&self.config)) {
            return;
        }
        match self.reload() {
            Ok(()) => tracing::info!(app, "password file reloaded"),
            Err(error) => {
                self.stamps.concern.raise(&format!(
                    "failed to reload the password file; keeping the old passwords: {error}"
                ));
            }
        }
    }

    /// Reloads the Basic auth password file, whether or not it has changed. Cached verification results are kept if the
    /// password hashes are the same.
    pub(super) fn reload(&self) -> Result<(), String> {
        let users = Users::read(&self.config)?;
        if users.hashes != self.users.load().hashes {
            self.users.store(Arc::new(users));
        }
        Ok(())
    }

    /// Verifies the Basic auth credentials in the value of an `Authorization` header.
    pub(crate) async fn verify(&self, authorization: Option<&[u8]>) -> Result<(), BasicAuthError> {
        let Some((name, password)) = authorization.and_then(parse_credentials) else {
            return Err(BasicAuthError::Denied);
        };
        let fingerprint = self.fingerprint(&name, &password);
        let (users, now) = (self.users.load_full(), Instant::now());
        if let Some(is_valid) = users.cache().get(&fingerprint, now) {
            return if is_valid { Ok(()) } else { Err(BasicAuthError::Denied) };
        }
        let queue_permit =
            Arc::clone(&self.queue_permits).try_acquire_owned().map_err(|_| BasicAuthError::Busy)?;
        let hash_permit =
            Arc::clone(&self.hash_permits).acquire_owned().await.map_err(|_| BasicAuthError::Busy)?;
        // Each app has few checks in this queue, so the apps of a group take turns.
        let group_permit = match self.membership.password_checks() {
            Some(permits) => permits.acquire_owned().await.ok(),
            None => None,
        };
        let user_hash = users.hashes.get(&name);
        let (hash, is_known) = (user_hash.unwrap_or(&users.dummy_hash).clone(), user_hash.is_some());
        // The computation continues if the client stops waiting, and holds its permits until it finishes.
        let computed = tokio::task::spawn_blocking(move || {
            let _permits = (queue_permit, hash_permit, group_permit);
            bcrypt::verify(&password, hash.reveal()).unwrap_or(false)
        });
        let is_valid = computed.await.unwrap_or(false) && is_known;
        users.cache().insert(fingerprint, is_valid, now);
        if is_valid { Ok(()) } else { Err(BasicAuthError::Denied) }
    }

    fn fingerprint(&self, name: &str, password: &[u8]) -> Fingerprint {
        let mut hash = Sha256::new();
        hash.update(self.secret);
        hash.update((name.len() as u64).to_be_bytes());
        hash.update(name);
        hash.update(password);
        hash.finalize().into()
    }
}

/// Checks that the users and password hashes of a Basic auth configuration can be loaded.
pub(crate) fn validate_passwords(config: &BasicConfig) -> Result<(), String> {
    Users::read(config).map(drop)
}

fn file_stamps(config: &BasicConfig) -> Vec<FileStamp> {
    config.file.clone().map(FileStamp::from_path).into_iter().collect()
}

impl Users {
    fn read(config: &BasicConfig) -> Result<Users, String> {
        let mut hashes: BTreeMap<String, Hash> = BTreeMap::new();
        if let Some(path) = &config.file {
            let content = watch::read(path)?;
            let in_file = |reason: String| format!("{}{reason}", DisplayPath(path));
            let lines = parse_htpasswd(content.reveal()).map_err(in_file)?;
            for (line, name, hash) in lines {
                check_hash(hash).map_err(|reason| in_file(format!(":{line}: user `{name}`: {reason}")))?;
                // As in nginx and Apache, the first entry wins if a user is listed twice.
                hashes.entry(name.to_owned()).or_insert_with(|| Secret::new(hash.into()));
            }
        }
        for (name, hash) in &config.users {
            check_hash(hash).map_err(|reason| format!("user `{name}`: {reason}"))?;
            hashes.entry(name.clone()).or_insert_with(|| Secret::new(hash.as_str().into()));
        }
        let dummy_hash = hashes.values().next().ok_or("basic: no users are configured")?.clone();
        Ok(Users { hashes, dummy_hash, cache: Mutex::default() })
    }

    fn cache(&self) -> std::sync::MutexGuard<'_, VerdictCache> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns random bytes for the key that hashes credentials in the password verification cache, so that an attacker
/// cannot compute the hashes of guessed credentials.
fn seed() -> Vec<u8> {
    use std::hash::{BuildHasher as _, RandomState};
    (0..4_u64).flat_map(|n| RandomState::new().hash_one(n).to_be_bytes()).collect()
}

/// Parses an htpasswd file into line number, user name and hash. As in nginx, text after a second colon is a comment.
fn parse_htpasswd(content: &[u8]) -> Result<Vec<(usize, &str, &str)>, String> {
    let text = std::str::from_utf8(content).map_err(|error| {
        let line = content[..error.valid_up_to()].split(|byte| *byte == b'\n').count();
        format!(":{line}: not UTF-8")
    })?;
    let lines = text.lines().map(str::trim).enumerate().map(|(at, line)| (at + 1, line));
    let entries = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
    entries
        .map(|(at, line)| {
            let mut parts = line.split(':').map(str::trim);
            match (parts.next(), parts.next()) {
                (Some(name), Some(hash)) if !name.is_empty() => Ok((at, name, hash)),
                _ => Err(format!(":{at}: not `name:hash`")),
            }
        })
        .collect()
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

/// A cache of password verification results, kept in two maps. New results go into the newer map; when it is full, it
/// replaces the older map, whose results are dropped.
#[derive(Default)]
struct VerdictCache {
    newer: HashMap<Fingerprint, (bool, Instant)>,
    older: HashMap<Fingerprint, (bool, Instant)>,
}

impl VerdictCache {
    fn get(&self, fingerprint: &Fingerprint, now: Instant) -> Option<bool> {
        let &(is_valid, since) = self.newer.get(fingerprint).or_else(|| self.older.get(fingerprint))?;
        (now.saturating_duration_since(since) < CACHE_TTL).then_some(is_valid)
    }

    fn insert(&mut self, fingerprint: Fingerprint, is_valid: bool, now: Instant) {
        if self.newer.len() >= CACHE_ENTRIES_MAX / 2 {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.insert(fingerprint, (is_valid, now));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn basic(users: &[(&str, &str)]) -> BasicAuth {
        let users = users
            .iter()
            .map(|(name, password)| ((*name).to_owned(), bcrypt::hash(password, 4).unwrap()))
            .collect();
        BasicAuth::compile(&BasicConfig { users, ..BasicConfig::default() }, Arc::default()).unwrap()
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
        let mut waiting = std::pin::pin!(in_group.verify(Some(&ann)));
        tokio::select! {
            biased;
            _ = &mut waiting => panic!("the group had no permit"),
            result = alone.verify(Some(&ann)) => assert!(result.is_ok()),
        }
        assert_eq!(in_group.hash_permits.available_permits(), CONCURRENT_HASHES_MAX - 1);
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
                assert_eq!(basic.verify(authorization.as_deref()).await, expected, "{authorization:?}");
            }
        }
    }

    #[tokio::test]
    async fn a_full_queue_rejects_guesses_but_not_cached_credentials() {
        let basic = basic(&[("ann", "secret")]);
        assert_eq!(basic.verify(Some(&credentials("ann:secret"))).await, Ok(()));
        let _permits = Arc::clone(&basic.queue_permits).try_acquire_many_owned(256).unwrap();
        assert_eq!(basic.verify(Some(&credentials("ann:guess"))).await, Err(BasicAuthError::Busy));
        assert_eq!(basic.verify(Some(&credentials("ann:secret"))).await, Ok(()));
    }

    #[test]
    fn the_cache_is_bounded_and_its_entries_expire() {
        let mut cache = VerdictCache::default();
        let now = Instant::now();
        for number in 0..100_000_u32 {
            let mut fingerprint = [0; 32];
            fingerprint[..4].copy_from_slice(&number.to_be_bytes());
            cache.insert(fingerprint, true, now);
            assert_eq!(cache.get(&fingerprint, now), Some(true));
            assert_eq!(cache.get(&fingerprint, now + CACHE_TTL), None);
        }
        assert!(cache.newer.len() + cache.older.len() <= CACHE_ENTRIES_MAX);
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
        let config = BasicConfig { file: Some(file.path().to_owned()), users, ..BasicConfig::default() };
        let basic = BasicAuth::compile(&config, Arc::default()).unwrap();
        for (text, expected) in [
            ("ann:newer", Ok(())),
            ("ann:secret", Err(BasicAuthError::Denied)),
            ("ann:third", Err(BasicAuthError::Denied)),
            ("bob:third", Ok(())),
            ("eve:secret", Ok(())),
            ("joe:third", Ok(())),
        ] {
            assert_eq!(basic.verify(Some(&credentials(text))).await, expected, "{text}");
        }
        assert!(!format!("{config:?}").contains("$2"), "hashes must be redacted");
    }

    #[test]
    fn file_errors_do_not_reveal_the_content() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let config = BasicConfig { file: Some(file.path().to_owned()), ..BasicConfig::default() };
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
            let error = BasicAuth::compile(&config, Arc::default()).map(drop).unwrap_err();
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
