//! Real ssh between the hosts of a lab.

use std::time::Duration;

use lab::{Host, Tool};

/// Gives the host with the folder `$1` a key, and an `ssh` that reads none of the machine's settings and keys.
const CLIENT: &str = r#"
[ ! -e "$1/ssh" ] || exit 0
mkdir -p "$1/ssh" "$1/bin"
ssh-keygen -q -t ed25519 -N '' -f "$1/ssh/key"
printf '%s\n' "IdentityFile $1/ssh/key" 'IdentityAgent none' 'BatchMode yes' \
    "UserKnownHostsFile $1/ssh/known_hosts" >"$1/ssh/config"
printf '#!/bin/sh\nexec %s -F %s "$@"\n' "$(command -v ssh)" "$1/ssh/config" >"$1/bin/ssh"
chmod +x "$1/bin/ssh"
"#;

/// Runs the sshd that is unpacked in `$1`, with accounts of its own. `$2` is the client's folder; `$3` and `$4` are
/// this host's name and address.
const SERVER: &str = r#"
mkdir -p -m 755 /run/sshd /run/ssh /run/ssh/home
cd /run/ssh
ssh-keygen -q -t ed25519 -N '' -f key
echo "$4 $(cat key.pub)" >>"$2/ssh/known_hosts"
printf 'Host %s\n  HostName %s\n' "$3" "$4" >>"$2/ssh/config"
printf '%s\n' 'root:*:0:0::/run/ssh/home:/bin/bash' 'me@corp.example:*:0:0::/run/ssh/home:/bin/bash' \
    'sshd:*:999:65534::/run/sshd:/bin/false' >passwd
mount --bind passwd /etc/passwd
printf '%s:*:::::::\n' root me@corp.example >shadow
mount --bind shadow /etc/shadow
printf '%s\n' 'HostKey /run/ssh/key' "AuthorizedKeysFile $2/ssh/key.pub" 'StrictModes no' 'PidFile none' \
    'AuthenticationMethods publickey' 'Port 22' 'Port 2222' "SetEnv \"PATH=$PATH\"" >config
# From OpenSSH 9.8 on, sshd is several programs.
for part in session auth; do
    [ ! -e "$1/usr/lib/openssh/sshd-$part" ] || echo "Sshd${part}Path $1/usr/lib/openssh/sshd-$part" >>config
done
LD_LIBRARY_PATH=$1/usr/lib/$(uname -m)-linux-gnu exec "$1/usr/sbin/sshd" -D -e -f /run/ssh/config
"#;

/// Starts sshd on the ports 22 and 2222 of each server, so that `ssh root@NAME` works on `client`.
///
/// Start Docker first, since that mounts another `/etc`. Root's home is `/run/ssh/home`, and `me@corp.example` is
/// another name for root.
pub fn allow_ssh(client: &Host, servers: &[Host]) -> anyhow::Result<()> {
    let (sshd, folder) = (Tool::Sshd.find()?, client.folder().display().to_string());
    client.script(CLIENT, &[&folder])?;
    for server in servers {
        let shell = ["unshare", "--mount", "--propagation=slave", "sh", "-ec", SERVER, "sh"];
        let arguments = [&sshd, &folder, server.name(), &server.address().to_string()];
        let mut process = server.spawn("sshd", &[&shell[..], &arguments[..]].concat())?;
        process.line("Server listening on :: port 22.", Duration::from_secs(60))?;
        server.keep(process)?;
    }
    Ok(())
}
