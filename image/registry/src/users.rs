//! HTTP Basic authentication for the registry against a bcrypt `htpasswd` file.
//!
//! The file is reloaded when it changes. bcrypt takes tens of milliseconds, so accepted credentials
//! are briefly cached as salted hashes. Passwords are never stored.

use super::error::{Code, Refusal};
use access::authorization::basic;
use access::password::Hash;
use kernel::sync::locked;
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant, SystemTime};

/// Maximum size of the `htpasswd` file, in bytes.
const FILE_MAX: u64 = 1 << 20;
/// Time for which accepted credentials and failed logins are remembered.
const REMEMBERED_FOR: Duration = Duration::from_secs(300);
/// Maximum number of cached credentials.
const REMEMBERED_MAX: usize = 1024;

/// Number of consecutive wrong passwords allowed before attempts are delayed.
const FREE_FAILURES: u32 = 5;
/// Maximum delay between login attempts. The delay starts at one second and doubles.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// Maximum number of (client, user) pairs whose failed logins are tracked.
const FAILURES_MAX: usize = 4096;

/// Failed logins of one user from one client.
#[derive(Debug)]
struct Failures {
    count: u32,
    last: Instant,
}

impl Failures {
    /// Returns the time left until the next attempt is allowed.
    fn wait(&self) -> Duration {
        let Some(over) = self.count.checked_sub(FREE_FAILURES) else { return Duration::ZERO };
        let wait = Duration::from_secs(1 << over.min(10)).min(WAIT_MAX);
        wait.saturating_sub(self.last.elapsed())
    }
}

/// The users of a registry.
#[derive(Debug)]
pub struct Users {
    path: PathBuf,
    salt: String,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    modified: Option<SystemTime>,
    hashes: HashMap<String, Hash>,
    /// The costliest hash of the file. Passwords of unknown users are checked against it and then
    /// refused, so that response times do not reveal which users exist.
    decoy: Option<Hash>,
    failures: HashMap<(String, String), Failures>,
    accepted: HashMap<oci::digest::Digest, Instant>,
}

impl Users {
    /// Loads users from the `htpasswd` file at `path`.
    pub fn open(path: &Path) -> std::io::Result<Self> {
        let salt = access::token::secret();
        let users = Self { path: path.to_owned(), salt, state: Mutex::default() };
        users.reload()?;
        Ok(users)
    }

    /// Looks up an `Authorization` header in the cache of recently accepted credentials. Returns
    /// the user name, or `None` if the password still has to be verified with bcrypt.
    pub fn known(&self, authorization: Option<&str>) -> Result<Option<String>, Refusal> {
        let Some((user, password)) = authorization.and_then(basic) else {
            return Err(challenge("credentials are needed"));
        };
        self.reload()?;
        let key = self.key(&user, &password);
        let mut state = self.state();
        state.accepted.retain(|_, at| at.elapsed() < REMEMBERED_FOR);
        Ok(state.accepted.contains_key(&key).then_some(user))
    }

    /// Verifies an `Authorization` header and returns the user. Repeated failures are rate-limited.
    ///
    /// This runs bcrypt, so call it on a blocking thread and limit concurrency.
    pub fn check(&self, authorization: Option<&str>, client: &str) -> Result<String, Refusal> {
        if let Some(user) = self.known(authorization)? {
            return Ok(user);
        }
        let Some((user, password)) = authorization.and_then(basic) else {
            return Err(challenge("credentials are needed"));
        };
        let guess = (client.to_owned(), user.clone());
        let (hash, decoy) = {
            let state = self.state();
            let wait = state.failures.get(&guess).map_or(Duration::ZERO, Failures::wait);
            if !wait.is_zero() {
                let seconds = (wait.as_secs() + 1).to_string();
                let message = format!("too many wrong passwords: try again in {seconds} s");
                return Err(Refusal::new(Code::TooManyRequests, message).header(http::header::RETRY_AFTER, seconds));
            }
            (state.hashes.get(&user).cloned(), state.decoy.clone())
        };
        // Run bcrypt for unknown users too, so that timing does not reveal which users exist.
        let right = hash.as_ref().or(decoy.as_ref()).is_some_and(|hash| hash.verify(password.as_bytes()));
        let mut state = self.state();
        if !right || hash.is_none() {
            if state.failures.len() >= FAILURES_MAX {
                state.failures.retain(|_, failures| failures.last.elapsed() < REMEMBERED_FOR);
            }
            if state.failures.len() >= FAILURES_MAX {
                state.failures.clear();
            }
            let failures = state.failures.entry(guess).or_insert_with(|| Failures { count: 0, last: Instant::now() });
            if failures.last.elapsed() > REMEMBERED_FOR {
                failures.count = 0;
            }
            failures.count += 1;
            failures.last = Instant::now();
            return Err(challenge("user or password is wrong"));
        }
        state.failures.remove(&guess);
        if state.accepted.len() < REMEMBERED_MAX {
            let key = self.key(&user, &password);
            state.accepted.insert(key, Instant::now());
        }
        Ok(user)
    }

    fn state(&self) -> std::sync::MutexGuard<'_, State> {
        locked(&self.state)
    }

    fn key(&self, user: &str, password: &str) -> oci::digest::Digest {
        oci::digest::Digest::sha256(format!("{}:{}:{user}:{password}", self.salt, user.len()).as_bytes())
    }

    fn reload(&self) -> std::io::Result<()> {
        let metadata = std::fs::metadata(&self.path)?;
        let modified = metadata.modified().ok();
        let mut state = locked(&self.state);
        if state.modified.is_some() && state.modified == modified {
            return Ok(());
        }
        let invalid = |reason: String| std::io::Error::new(std::io::ErrorKind::InvalidData, reason);
        if metadata.len() > FILE_MAX {
            return Err(invalid(format!("{} is larger than {FILE_MAX} bytes", self.path.display())));
        }
        let mut hashes = HashMap::new();
        for (number, line) in std::fs::read_to_string(&self.path)?.lines().enumerate() {
            let line = line.trim();
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let at = format!("{}:{}", self.path.display(), number + 1);
            let (user, hash) = line.split_once(':').ok_or_else(|| invalid(format!("{at}: not USER:HASH")))?;
            if !["$2a$", "$2b$", "$2x$", "$2y$"].iter().any(|kind| hash.starts_with(kind)) {
                return Err(invalid(format!("{at}: only bcrypt hashes are accepted (htpasswd -B)")));
            }
            // A damaged hash locks out its own user only.
            hashes.remove(user);
            hashes.extend(Hash::parse(hash).map(|hash| (user.to_owned(), hash)));
        }
        let decoy = hashes.values().max_by_key(|hash| hash.bcrypt_cost()).cloned();
        let failures = std::mem::take(&mut state.failures);
        *state = State { modified, hashes, decoy, failures, accepted: HashMap::new() };
        Ok(())
    }
}

fn challenge(message: &str) -> Refusal {
    Refusal::new(Code::Unauthorized, message)
        .header(http::header::WWW_AUTHENTICATE, "Basic realm=\"shoal registry\", charset=\"UTF-8\"")
}

#[cfg(test)]
mod tests {
    use super::*;
    use base64::Engine as _;

    #[test]
    fn only_valid_credentials_are_accepted_and_the_file_is_reloaded() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("htpasswd");
        let hash = bcrypt::hash("secret", 4).unwrap();
        std::fs::write(&path, format!("# users\nme:{hash}\n")).unwrap();
        let users = Users::open(&path).unwrap();
        let header = |pair: &str| format!("Basic {}", base64::engine::general_purpose::STANDARD.encode(pair));
        assert!(users.check(Some(&header("me:secret")), "c").is_ok());
        assert!(users.check(Some(&header("me:secret")), "c").is_ok());
        for bad in [header("me:wrong"), header("you:secret"), header("me"), "Bearer x".into(), String::new()] {
            assert_eq!(users.check(Some(&bad), "c").unwrap_err().code, Code::Unauthorized, "{bad}");
        }
        assert_eq!(users.check(None, "c").unwrap_err().status.as_u16(), 401);
        std::fs::write(&path, "").unwrap();
        std::fs::File::options().write(true).open(&path).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        assert!(users.check(Some(&header("me:secret")), "c").is_err());
    }

    #[test]
    fn wrong_passwords_delay_only_the_same_client() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("htpasswd");
        std::fs::write(&path, format!("me:{}\n", bcrypt::hash("secret", 5).unwrap())).unwrap();
        let users = Users::open(&path).unwrap();
        assert_eq!(users.state().decoy.as_ref().and_then(Hash::bcrypt_cost), Some(5), "the decoy has the file's cost");
        let header = |pair: &str| format!("Basic {}", base64::engine::general_purpose::STANDARD.encode(pair));
        let ask = |client: &str, pair: &str| users.check(Some(&header(pair)), client).map_err(|refusal| refusal.code);
        for _ in 0..FREE_FAILURES {
            assert_eq!(ask("a", "me:guess"), Err(Code::Unauthorized));
        }
        assert_eq!(ask("a", "me:guess"), Err(Code::TooManyRequests));
        assert_eq!(ask("a", "me:secret"), Err(Code::TooManyRequests), "the correct password is delayed too");
        assert_eq!(ask("b", "me:secret"), Ok("me".to_owned()), "other clients are not delayed");
        assert_eq!(ask("a", "me:secret"), Ok("me".to_owned()), "accepted credentials are cached");
        // Failed logins must also be rate-limited for a user name that does not exist.
        for _ in 0..FREE_FAILURES {
            assert_eq!(ask("a", "you:guess"), Err(Code::Unauthorized));
        }
        assert_eq!(ask("a", "you:guess"), Err(Code::TooManyRequests));
    }

    #[test]
    fn a_weak_hash_is_refused_with_its_line() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("htpasswd");
        std::fs::write(&path, "\nme:{SHA}abc\n").unwrap();
        assert!(Users::open(&path).unwrap_err().to_string().contains(":2: only bcrypt"));
    }
}
