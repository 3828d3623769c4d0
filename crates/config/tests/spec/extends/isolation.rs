//! An environment shares nothing with its base unless its own file requests that.

use super::{IMAGE, WEB, assert_refused, assert_result, read, staging};

const ROUTED: &str = "port = 80\ndomains = ['shop.test']\nroutes = ['/api/*']
    tls = { cert = '${secrets.CERT}', key = '${secrets.KEY}' }\nport_routes = [{ domain = 'shop.test', port = 81 }]";

#[test]
fn the_name_of_the_base_is_refused() {
    let message = "both define the project `shop`";
    let beside = [("shop/service.toml", "extends = 'base.toml'"), ("shop/base.toml", IMAGE)];
    assert_refused(read(&beside), &format!("shop/service.toml:1:11: this file and its base {message}"));

    let base = format!("project = '${{NAME}}'\n{IMAGE}");
    let text = "extends = '../common/base.toml'\nproject = 'shop'";
    let files = [("common/base.toml", base.as_str()), ("common/.env", "NAME=shop"), ("a/service.toml", text)];
    assert_refused(read(&[&files[..], &[("a/.env", "NAME=other")]].concat()), message);
}

#[test]
fn domains_routes_and_exposed_ports_are_not_inherited() {
    let redirect = "{ from = 'www.shop.test', to = 'https://shop.test' }";
    let base = format!("{IMAGE}{ROUTED}\nredirects = [{redirect}]");
    assert_result(&base, "", &format!("{IMAGE}port = 80"));

    let kept = "{ from = '/api/old', to = '/api/new' }";
    assert_result(
        &format!("{IMAGE}{ROUTED}\nredirects = [{redirect}, {kept}]"),
        &format!("{WEB}domain = 'staging.test'"),
        &format!("{IMAGE}port = 80\ndomain = 'staging.test'\nroutes = ['/api/*']\nredirects = [{kept}]"),
    );

    assert_result(&format!("{IMAGE}port = 80\nroutes = ['/*']"), "", &format!("{IMAGE}port = 80"));
    let exposed = format!("{IMAGE}expose = ['2222:22/tcp']\nrate_limit.connections_per_second = 5");
    assert_result(&exposed, "", &format!("{IMAGE}port = 22"));
}

#[test]
fn a_claim_of_a_base_is_refused_even_if_that_base_is_not_deployed() {
    let base = format!("{IMAGE}port = 80\ndomain = 'shop.test'\nexpose = ['2222/tcp']");
    for (changes, claim) in
        [("domain = 'shop.test'\nroutes = ['/a/*']", "shop.test"), ("expose = ['2222/tcp']", "2222/tcp")]
    {
        let text = format!("extends = '../middle/base.toml'\n{WEB}{changes}");
        let middle = ("middle/base.toml", "extends = '../shop/base.toml'");
        let result = read(&[("shop/base.toml", &base), middle, ("staging/service.toml", &text)]);
        assert_refused(result, &format!("`{claim}` belongs to the base project `shop`"));
    }
}

#[test]
fn a_module_never_becomes_the_route_for_every_host() {
    for keys in ["", "triggers = ['http:/api/*']"] {
        let base = format!("{WEB}module = 'oci://a.test/a:1'\ndomain = 'shop.test'\n{keys}");
        assert_refused(staging(&base, "", &[]), "inherits no domain");
        assert_refused(staging(&base, &format!("{WEB}replicas = 2"), &[]), "inherits no domain");
        staging(&base, &format!("{WEB}domain = 'staging.test'"), &[]).unwrap();
    }
}

#[test]
fn a_shared_resource_is_refused_unless_the_file_repeats_it() {
    let others = "[[service]]\nname = 'db'\nimage = 'a'\nport = 80\ndomain = 'shop.test'\naliases = ['sql']";
    let files = [("shop/a.env", "PGHOST=10.0.0.5"), ("staging/a.env", "PGHOST=10.0.0.5")];

    for (keys, expected) in [
        ("volume = { host = '/srv/shop', path = '/a', read_only = true }", "would share `/srv/shop`"),
        ("volume = { nfs = 'nas.test:/shop', path = '/a' }", "would share `nas.test:/shop`"),
        ("network = 'host'", "would share the ports of the host"),
        ("devices = ['/dev/ttyUSB0']", "would share a device"),
        ("docker_socket = '/var/run/docker.sock'", "would share the Docker socket"),
        ("env.A = 'http://db.shop:80'", "`env.A` of `web` refers to `db.shop`, an address of"),
        ("env.A = 'http://a:b@SQL.shop.orca.internal'", "an address of"),
        ("command = ['--url=https://shop.test/a']", "`shop.test`, an address of"),
        ("file = { path = '/a', content = 'server db.shop;' }", "an address of"),
        ("release.command = ['migrate', 'postgres://db.shared/shop']", "`db.shared`, a database of"),
        ("env_file = 'a.env'", "`env.PGHOST` of `web` refers to `10.0.0.5`, a database of"),
    ] {
        let base = format!("{IMAGE}{keys}\n{others}");
        assert_refused(staging(&base, "", &files), expected);
        assert_refused(staging(&base, &format!("{WEB}env.OTHER = '1'"), &files), expected);
        staging(&base, &format!("{WEB}{keys}"), &files).unwrap();
    }

    let base = format!("{IMAGE}port = 80\ndomain = 'web.test'\nforward_auth.service = 'shop/db'\n{others}");
    assert_refused(staging(&base, &format!("{WEB}domain = 'staging.test'"), &[]), "a service of the base project");
}

#[test]
fn a_value_that_stays_in_the_project_is_inherited() {
    let variables = [("staging/.env", "STAGE=staging")];
    for keys in [
        "volume = { name = 'data', path = '/a' }",
        "volume = { host = '/etc/localtime', path = '/etc/localtime', read_only = true }",
        "volume = { host = '/srv/${STAGE:-shop}', path = '/a' }",
        "env.A = 'postgres://db.shared/${STAGE:-shop}'",
        "env = { A = 'postgres://web/a', B = '127.0.0.1:5432', DB_HOST = '${secrets.HOST}' }",
        "env = { A = 'mail@shop.test', B = '/srv/shop.test', C = 'cdn.shop.test', D = 'https://api.example.com' }",
    ] {
        staging(&format!("{IMAGE}port = 80\ndomain = 'shop.test'\n{keys}"), "", &variables).unwrap();
    }
}

#[test]
fn a_secret_is_inherited_unless_the_extending_file_refers_to_it() {
    let base = "[[service]]\nname = 'web'\nenv_file = 'app.env'\nenv.A = '${secrets.ENV}'
        command = ['run', '${secrets.ARGUMENT}']\nbuild = { path = '.', secrets = { npm = '${secrets.BUILD}' } }";
    let others = [("shop/app.env", "B=${secrets.FILE}\n"), ("staging/app.env", "B=${secrets.FILE}\n")];
    for (changes, expected) in [
        ("", "ARGUMENT BUILD ENV FILE"),
        ("env.A = '${secrets.ENV}'\nbuild.secrets.npm = '${secrets.BUILD}'", "ARGUMENT FILE"),
        ("env.A = 'plain'\nenv_file = 'app.env'", "ARGUMENT BUILD"),
        ("env.C = '${secrets.OWN} $${secrets.ENV}' # ${secrets.FILE}", "ARGUMENT BUILD ENV FILE"),
    ] {
        let project =
            staging(base, &format!("{WEB}{changes}"), &others).unwrap_or_else(|problems| panic!("{problems}"));
        assert_eq!(Vec::from_iter(project.inherited_secrets).join(" "), expected, "{changes}");
    }
}
