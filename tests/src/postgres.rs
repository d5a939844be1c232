//! A real PostgreSQL as an image, and a client that records each committed row.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::{Host, eventually};

const LIMIT: Duration = Duration::from_secs(120);

/// Adds this machine's PostgreSQL to the image `$1`, and imports it as `$2`.
const BUILD: &str = r#"
home=$(ls -d /usr/lib/postgresql/* | tail -1)
root=$(mktemp -d -p /run); cd $root; chmod 755 .
base=$(docker create $1 none); docker export $base | tar -x; docker rm $base
cp -rL --parents $home/bin/postgres $home/bin/initdb $home/lib/plpgsql.so $home/lib/dict_snowball.so /usr/share/postgresql /usr/share/zoneinfo/UTC .
ldd $home/bin/postgres $home/bin/initdb | grep -o '[[:space:]]/[^ ]*' | sort -u | xargs cp --parents -t .
mkdir -m 700 data; chown 1000:1000 data
cat >start <<END
test -e /data/PG_VERSION || { $home/bin/initdb -D /data && echo 'host all all all trust' >>/data/pg_hba.conf; }
exec $home/bin/postgres -D /data -h '*' -k /tmp -c jit=off
END
tar -c --sort=name --mtime=@0 . | docker import -c 'USER app' -c 'CMD ["/bin/sh", "/start"]' - $2
rm -r $root
"#;

/// Defines `sql SERVER STATEMENT`.
const PSQL: &str = r#"
psql=$(ls /usr/lib/postgresql/*/bin/psql | tail -1)
sql() { timeout 5 $psql -qtA "$1 user=app dbname=postgres connect_timeout=2" -c "$2"; }
"#;

/// Writes to each server in turn, and appends the committed rows to the file `$1`. It goes on with an empty database, as
/// an application does.
const WRITE: &str = r#"
record=$1; shift; row=0
while [ $row -lt 100000 ]; do
    for server; do
        row=$((row + 1))
        sql "$server" "create table if not exists rows (id int); insert into rows values ($row)" 2>/dev/null && echo $row >>$record
    done
    sleep 0.05
done"#;

/// Prints the rows of the first server that answers.
const READ: &str = r#"for server; do sql "$server" 'select id from rows' && exit 0; done; exit 1"#;

/// Imports `image`, which is `base` with a server that keeps its files in `/data`. The script `/start` runs it.
pub fn import_image(host: &Host, base: &str, image: &str) -> Result<()> {
    host.script(BUILD, &[base, image]).map(drop)
}

pub struct Client<'a> {
    host: &'a Host,
    servers: Vec<String>,
    record: String,
}

impl<'a> Client<'a> {
    /// Writes until the lab ends. Each server is the start of a connection string, such as `host=198.18.0.1 port=5432`.
    pub fn start(host: &'a Host, servers: &[String]) -> Result<Client<'a>> {
        let record = host.folder().join("committed").display().to_string();
        fs::write(&record, "")?;

        let script = format!("{PSQL}{WRITE}");
        let mut command = vec!["sh", "-c", &script, "sh", &record];
        command.extend(servers.iter().map(String::as_str));
        host.keep(host.spawn("writer", &command)?)?;

        Ok(Client {
            host,
            servers: servers.to_vec(),
            record,
        })
    }

    fn committed(&self) -> Result<BTreeSet<String>> {
        Ok(fs::read_to_string(&self.record)?.lines().map(str::to_owned).collect())
    }

    /// Waits until new rows are committed, and fails if an earlier one is missing.
    pub fn check(&self, after: &str) -> Result<()> {
        let before = self.committed()?.len();
        eventually(&format!("commits after {after}"), LIMIT, || {
            Ok(self.committed()?.len() > before + 10)
        })?;

        let mut missing = self.committed()?;
        let count = missing.len();
        let servers: Vec<&str> = self.servers.iter().map(String::as_str).collect();
        let stored = self.host.script(&format!("{PSQL}{READ}"), &servers)?;
        for row in stored.stdout.lines() {
            missing.remove(row);
        }

        println!("after {after}: {count} rows committed, {} missing", missing.len());
        ensure!(missing.is_empty(), "rows are missing after {after}: {missing:?}");
        Ok(())
    }
}
