//! The routes of a stack follow new versions of their secrets, and return with `stack rollback`.

use std::fs;

use anyhow::ensure;
use lab::eventually;
use tests::https::{import_caddy, self_signed, set_names};

use super::{SOON, expect_answer, ok};

const STACK: &str = r#"
services:
  NAME:
    image: lab:1
    init: true
    hostname: NAME
    command: [httpd, -f, -p, "81", -h, /etc]
    deploy:
      update_config: {monitor: 300ms}
      labels: {netd.https: shop.test=81, netd.https.certificate: shop_tls, netd.https.password: shop_staff}
secrets:
  tls: {file: tls.pem}
  staff: {file: staff.txt}
"#;

#[test]
#[ignore = "lane docker"]
fn the_real_caddy_follows_a_release_and_its_rollback() {
    tests::in_lab("https-releases", 1, |lab| {
        let n1 = lab.host("n1")?;
        lab.start_docker()?;
        n1.sh("netd-run setup-docker")?.ok()?;
        lab.form_cluster()?;
        import_caddy(n1)?;
        n1.import_image("lab:1", &[], &[])?;
        ok(
            n1,
            &format!("cluster update https-image={}", model::https::DEFAULT_IMAGE),
        )?;
        set_names(lab.client()?, &format!("{} shop.test", n1.v4()))?;
        let old = self_signed(n1, "old", "DNS:shop.test")?;
        let new = self_signed(n1, "new", "DNS:shop.test")?;

        let deploy = |service: &str, certificate: &str, login: &str| {
            let folder = lab.folder();
            let [chain, key] = ["pem", "key"].map(|suffix| fs::read(format!("{certificate}.{suffix}")));
            fs::write(folder.join("tls.pem"), [chain?, key?].concat())?;
            fs::write(folder.join("staff.txt"), login)?;
            fs::write(folder.join("shop.yml"), STACK.replace("NAME", service))?;
            n1.netctl(&format!("stack deploy --prune -c {}/shop.yml shop", folder.display()))
        };
        let expect = |path: &str, certificate: &str, login: &str, answer: &str| {
            let request = format!("-w %{{http_code}} -u {login} https://shop.test/{path}");
            eventually(&request, SOON, || {
                expect_answer(lab, &format!("{certificate}.pem"), &request, answer).map(|()| true)
            })
        };

        println!("step: a route follows new versions of its secrets");
        deploy("blue", &old, "me:zero")?.ok()?;
        deploy("blue", &old, "me:one")?.ok()?;
        expect("hostname", &old, "me:one", "blue\n200")?;

        println!("step: a route that netctl has published follows too");
        ok(
            n1,
            "service publish shop_blue https://shop.test/passwd=81 --password-secret shop_staff.v2",
        )?;
        deploy("blue", &new, "me:two")?.ok()?;
        for path in ["hostname", "passwd"] {
            expect(path, &new, "me:two", "\n200")?;
            expect(path, &new, "me:one", "401")?;
        }
        ensure!(
            n1.netctl("stack rollback shop")?
                .ok()?
                .stderr
                .contains("undoes the password")
        );
        expect("passwd", &old, "me:one", "root:x")?;
        ok(n1, "service unpublish shop_blue https://shop.test/passwd")?;

        println!("step: a faulty secret changes no service");
        ensure!(deploy("green", &old, "no colon")?.stderr.contains("USER:PASSWORD"));

        println!("step: a pruned service keeps its route if the successor does not start");
        let file = lab.folder().join("shop.yml");
        fs::write(lab.folder().join("staff.txt"), "me:one")?;
        fs::write(
            &file,
            STACK.replace("NAME", "green").replace(
                "init: true",
                "healthcheck: {test: 'false', interval: 300ms}\n    init: true",
            ),
        )?;
        let failed = n1.netctl(&format!("stack deploy --prune --timeout 1s -c {} shop", file.display()))?;
        ensure!(failed.stderr.contains("not changed: shop_blue"), "{failed:?}");
        expect("hostname", &old, "me:one", "blue\n200")?;
        ok(n1, "service rm shop_green")?;

        println!("step: a moved route goes back to its pruned service, and can move again");
        for _ in 0..2 {
            deploy("green", &old, "me:two")?.ok()?;
            expect("hostname", &old, "me:two", "green\n200")?;
            ok(n1, "stack rollback shop")?;
            expect("hostname", &old, "me:one", "blue\n200")?;
        }
        Ok(())
    });
}
