//! HTTP Basic authentication for the registry against a bcrypt `htpasswd` file.
//!
//! The file is reloaded when it changes. bcrypt takes tens of milliseconds, so accepted credentials
//! are briefly cached as salted hashes. Passwords are never stored.

use super::accounts::{Account, Accounts, Credentials, Project};
use super::error::{Code, Refusal};
use access::password::Hash;
use access::{Rights, Role};
use futures::future::BoxFuture;
use kernel::sync::locked;
use std::collections::HashMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::Semaphore;

/// Maximum size of the `htpasswd` file, in bytes.
const FILE_MAX: u64 = 1 << 20;
/// Time for which accepted credentials and failed logins are remembered.
const REMEMBERED_FOR: Duration = Duration::from_secs(300);
/// Maximum number of cached credentials.
const REMEMBERED_MAX: usize = 1024;
/// Maximum number of concurrent password checks. Each takes tens of milliseconds of CPU time.
const VERIFYING_MAX: usize = 2;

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
        let wait = text::backoff::doubled(Duration::from_secs(1), over, WAIT_MAX);
        wait.saturating_sub(self.last.elapsed())
    }
}

/// The users of an `htpasswd` file. Each may pull and push everything.
#[derive(Debug)]
pub struct Users {
    path: PathBuf,
    salt: String,
    state: Mutex<State>,
    verifying: Semaphore,
    /// The projects, and the accounts whose names the file does not have.
    others: Option<Arc<dyn Accounts>>,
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
        let verifying = Semaphore::new(VERIFYING_MAX);
        let users = Self { path: path.to_owned(), salt, state: Mutex::default(), verifying, others: None };
        users.reload()?;
        Ok(users)
    }

    /// Also accepts the accounts of `others`, and applies the settings of their projects.
    #[must_use]
    pub fn beside(mut self, others: Arc<dyn Accounts>) -> Self {
        self.others = Some(others);
        self
    }

    /// Returns true if the credentials were accepted recently, and so need no bcrypt.
    fn is_known(&self, user: &str, password: &str) -> Result<bool, Refusal> {
        self.reload()?;
        let key = self.key(user, password);
        let mut state = self.state();
        state.accepted.retain(|_, at| at.elapsed() < REMEMBERED_FOR);
        Ok(state.accepted.contains_key(&key))
    }

    /// Verifies a password. Repeated failures are rate-limited. This runs bcrypt, so it blocks.
    fn check(&self, user: &str, password: &str, client: &str) -> Result<(), Refusal> {
        if self.is_known(user, password)? {
            return Ok(());
        }
        let guess = (client.to_owned(), user.to_owned());
        let (hash, decoy) = {
            let state = self.state();
            let wait = state.failures.get(&guess).map_or(Duration::ZERO, Failures::wait);
            if !wait.is_zero() {
                let seconds = (wait.as_secs() + 1).to_string();
                let message = format!("too many wrong passwords: try again in {seconds} s");
                return Err(Refusal::new(Code::TooManyRequests, message).header(http::header::RETRY_AFTER, seconds));
            }
            (state.hashes.get(user).cloned(), state.decoy.clone())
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
            return Err(wrong());
        }
        state.failures.remove(&guess);
        if state.accepted.len() < REMEMBERED_MAX {
            let key = self.key(user, password);
            state.accepted.insert(key, Instant::now());
        }
        Ok(())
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

impl Accounts for Users {
    fn is_empty(&self) -> bool {
        false
    }

    fn issues_tokens(&self) -> bool {
        false
    }

    fn authenticate<'a>(
        &'a self,
        credentials: Credentials<'a>,
        client: IpAddr,
    ) -> BoxFuture<'a, Result<Account, Refusal>> {
        Box::pin(async move {
            self.reload()?;
            let is_own =
                matches!(credentials, Credentials::Basic { name, .. } if self.state().hashes.contains_key(name));
            if let Some(others) = self.others.as_ref().filter(|others| !is_own && !others.is_empty()) {
                return others.authenticate(credentials, client).await;
            }
            let Credentials::Basic { name, password } = credentials else { return Err(wrong()) };
            if !self.is_known(name, password)? {
                let _turn = self.verifying.acquire().await.map_err(std::io::Error::other)?;
                tokio::task::block_in_place(|| self.check(name, password, &client.to_string()))?;
            }
            Ok(Account { name: name.to_owned(), rights: Rights::of(Role::Operator) })
        })
    }

    fn issue_token<'a>(&'a self, _: Credentials<'a>, _: IpAddr, _: Duration) -> BoxFuture<'a, Result<String, Refusal>> {
        Box::pin(async { Err(Refusal::new(Code::Unsupported, "this registry takes passwords, not tokens")) })
    }

    fn project_of(&self, repository: &str) -> Option<Project> {
        self.others.as_ref()?.project_of(repository)
    }

    fn projects(&self) -> Vec<Project> {
        self.others.iter().flat_map(|others| others.projects()).collect()
    }
}

fn wrong() -> Refusal {
    Refusal::new(Code::Unauthorized, "user or password is wrong")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_credentials_are_accepted_and_the_file_is_reloaded() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("htpasswd");
        let hash = bcrypt::hash("secret", 4).unwrap();
        std::fs::write(&path, format!("# users\nme:{hash}\n")).unwrap();
        let users = Users::open(&path).unwrap();
        assert!(users.check("me", "secret", "c").is_ok());
        assert!(users.check("me", "secret", "c").is_ok());
        for (user, password) in [("me", "wrong"), ("you", "secret"), ("me", ""), ("", "")] {
            assert_eq!(users.check(user, password, "c").unwrap_err().code, Code::Unauthorized, "{user}");
        }
        std::fs::write(&path, "").unwrap();
        std::fs::File::options().write(true).open(&path).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        assert!(users.check("me", "secret", "c").is_err());
    }

    #[test]
    fn wrong_passwords_delay_only_the_same_client() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("htpasswd");
        std::fs::write(&path, format!("me:{}\n", bcrypt::hash("secret", 5).unwrap())).unwrap();
        let users = Users::open(&path).unwrap();
        assert_eq!(users.state().decoy.as_ref().and_then(Hash::bcrypt_cost), Some(5), "the decoy has the file's cost");
        let ask = |client: &str, pair: &str| {
            let (user, password) = pair.split_once(':').unwrap();
            users.check(user, password, client).map(|()| user.to_owned()).map_err(|refusal| refusal.code)
        };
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
