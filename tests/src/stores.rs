//! Real PostgreSQL and Redis as images, and a client that records each acknowledged row.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{Host, Process, eventually, until};

const LIMIT: Duration = Duration::from_secs(120);

/// Unpacks the image `$1` into a new working directory, and defines `add_programs PATH...`.
const UNPACK: &str = r#"
root=$(mktemp -d -p /run); cd $root; chmod 755 .
base=$(docker create $1 none); docker export $base | tar -x; docker rm $base
mkdir -m 700 data; chown 1000:1000 data
add_programs() {
    cp -L --parents "$@" .
    ldd "$@" | grep -o '[[:space:]]/[^ ]*' | sort -u | xargs cp --parents -t .
}
add_programs /usr/bin/flock
"#;

const ADD_POSTGRES: &str = r#"
home=$(ls -d /usr/lib/postgresql/* | tail -1)
add_programs $home/bin/postgres $home/bin/initdb
cp -rL --parents $home/lib/plpgsql.so $home/lib/dict_snowball.so /usr/share/postgresql /usr/share/zoneinfo/UTC .
cat >start <<END
test -e \$DATA/PG_VERSION || { $home/bin/initdb -D \$DATA && echo 'host all all all trust' >>\$DATA/pg_hba.conf; }
exec $home/bin/postgres -D \$DATA -h '*' -k /tmp -c jit=off
END
"#;

/// Debian's `redis-tools` has the server under another name. The program acts by the name under which it is called.
const ADD_REDIS: &str = r#"
add_programs /usr/bin/redis-check-rdb
mv usr/bin/redis-check-rdb bin/redis-server
echo 'exec redis-server --dir $DATA --appendonly yes --appendfsync always --protected-mode no' >start
"#;

/// Imports the working directory as the image `$2`. Further arguments go to `docker import`.
const IMPORT: &str = r#"
image=$2; shift 2
tar -c --sort=name --mtime=@0 . | docker import -c 'USER app' -c 'ENV DATA=/data' -c 'CMD ["/bin/sh", "/start"]' "$@" - $image
rm -r $root
"#;

/// `write_row` goes on with an empty database, as an application does.
const POSTGRES_CALLS: &str = r#"
psql=$(ls /usr/lib/postgresql/*/bin/psql | tail -1)
sql() { timeout 5 $psql -qtA "postgresql://app@$1/postgres?connect_timeout=2" -c "$2"; }
write_row() { sql $1 "create table if not exists rows (id int); insert into rows values ($2)"; }
read_rows() { sql $1 'select id from rows'; }
"#;

const REDIS_CALLS: &str = r#"
write_row() { timeout 2 redis-cli -e -u redis://$1 rpush rows $2; }
read_rows() { timeout 5 redis-cli -e -u redis://$1 lrange rows 0 -1; }
"#;

/// Writes to each server in `$2` in turn, and appends the acknowledged rows to the file `$1`.
const WRITE: &str = r#"
row=0
while sleep 0.1; do
    for server in $2; do
        row=$((row + 1))
        write_row $server $row >/dev/null 2>&1 && echo $row >>$1
    done
done"#;

/// Prints the rows of the first server in `$1` that answers.
const READ: &str = "for server in $1; do read_rows $server && exit 0; done; exit 1";

#[derive(Debug, Clone, Copy)]
pub enum Store {
    Postgres,
    Redis,
}

impl Store {
    pub const ALL: [Store; 2] = [Store::Postgres, Store::Redis];

    pub fn name(self) -> &'static str {
        match self {
            Store::Postgres => "postgres",
            Store::Redis => "redis",
        }
    }

    pub fn port(self) -> u16 {
        match self {
            Store::Postgres => 5432,
            Store::Redis => 6379,
        }
    }

    /// Imports `image`, which is `base` with this machine's server. `changes` are lines of a Dockerfile.
    ///
    /// The script `/start` runs the server. It keeps its files in `$DATA`, by default `/data`.
    pub fn import_image(self, host: &Host, base: &str, image: &str, changes: &[&str]) -> Result<()> {
        let add_server = match self {
            Store::Postgres => ADD_POSTGRES,
            Store::Redis => ADD_REDIS,
        };

        let mut arguments = vec![base, image];
        arguments.extend(changes.iter().flat_map(|change| ["--change", change]));
        host.script(&format!("{UNPACK}{add_server}{IMPORT}"), &arguments)
            .map(drop)
    }

    /// Defines the shell functions `write_row SERVER ROW` and `read_rows SERVER`.
    fn shell_functions(self) -> &'static str {
        match self {
            Store::Postgres => POSTGRES_CALLS,
            Store::Redis => REDIS_CALLS,
        }
    }
}

#[derive(Debug, Clone, Copy, Default)]
pub struct RowCounts {
    pub acknowledged: usize,
    /// Acknowledged rows that the server does not return.
    pub lost: usize,
}

/// Writes rows until it is dropped.
pub struct Client<'a> {
    host: &'a Host,
    store: Store,
    /// Separated by spaces.
    servers: String,
    rows_file: PathBuf,
    _writer: Process,
}

impl<'a> Client<'a> {
    /// Each of `servers` is an `ADDRESS:PORT` at which the one database may answer.
    pub fn start(host: &'a Host, store: Store, servers: &[String]) -> Result<Client<'a>> {
        static STARTED: AtomicUsize = AtomicUsize::new(0);
        let number = STARTED.fetch_add(1, Ordering::Relaxed);
        let rows_file = host.folder().join(format!("rows-{number}"));
        let servers = servers.join(" ");
        fs::write(&rows_file, "")?;

        let script = format!("{}{WRITE}", store.shell_functions());
        let writer = host.spawn(
            "writer",
            &["sh", "-c", &script, "sh", &rows_file.to_string_lossy(), &servers],
        )?;
        Ok(Client {
            host,
            store,
            servers,
            rows_file,
            _writer: writer,
        })
    }

    fn acknowledged_rows(&self) -> Result<BTreeSet<String>> {
        Ok(fs::read_to_string(&self.rows_file)?
            .lines()
            .map(str::to_owned)
            .collect())
    }

    /// Waits until new rows are acknowledged, and compares all rows so far with what the server returns.
    pub fn count_rows(&self) -> Result<RowCounts> {
        let name = self.store.name();
        let before = self.acknowledged_rows()?.len();
        eventually(&format!("{name} to acknowledge rows"), LIMIT, || {
            Ok(self.acknowledged_rows()?.len() > before + 5)
        })?;

        let mut missing = self.acknowledged_rows()?;
        let acknowledged = missing.len();
        let script = format!("{}{READ}", self.store.shell_functions());
        let (stored, _) = until(&format!("{name} to return its rows"), LIMIT, || {
            self.host.script(&script, &[&self.servers]).map(Some)
        })?;
        for row in stored.stdout.lines() {
            missing.remove(row);
        }
        Ok(RowCounts {
            acknowledged,
            lost: missing.len(),
        })
    }

    /// Like [`Client::count_rows`], but prints the counts, and fails if a row is lost.
    pub fn check(&self, after: &str) -> Result<()> {
        let RowCounts { acknowledged, lost } = self.count_rows().with_context(|| format!("after {after}"))?;
        println!("after {after}: {acknowledged} rows acknowledged, {lost} lost");
        ensure!(lost == 0, "{lost} of {acknowledged} rows are lost after {after}");
        Ok(())
    }
}
