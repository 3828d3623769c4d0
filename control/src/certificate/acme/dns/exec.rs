//! Runs the operator's program to read or change records. For TXT records, the arguments are those of lego's `exec`
//! provider, so that existing scripts work.

use std::net::IpAddr;
use std::time::Duration;

use orca_cluster::public_dns::{RecordSet, Target};
use orca_model::collections::SortedSet;
use orca_model::spec::public_dns::RecordType;

use crate::certificate::acme::error::DnsError;
use crate::program;

const TIMEOUT: Duration = Duration::from_secs(120);

pub async fn run(program: &str, action: &str, name: &str, value: &str) -> Result<(), DnsError> {
    program::run(program, &[action, &format!("{name}."), value], TIMEOUT).await?;
    Ok(())
}

pub async fn read_addresses(program: &str, target: &Target) -> Result<RecordSet, DnsError> {
    let name = format!("{}.", target.name);
    let output = program::run(program, &["get-addresses", &name, target.record_type.name()], TIMEOUT).await?;

    parse_addresses(&output, target.record_type)
        .map_err(|line| DnsError::ProgramOutput { program: program.to_owned(), line: program::printable_line(line) })
}

pub async fn replace_addresses(program: &str, target: &Target, desired: &SortedSet<IpAddr>) -> Result<(), DnsError> {
    let name = format!("{}.", target.name);
    let ttl = target.ttl_secs.to_string();
    let addresses: Vec<String> = desired.iter().map(ToString::to_string).collect();

    let mut arguments = vec!["set-addresses", name.as_str(), target.record_type.name(), ttl.as_str()];
    arguments.extend(addresses.iter().map(String::as_str));
    program::run(program, &arguments, TIMEOUT).await?;
    Ok(())
}

/// Each line has an address and an optional TTL. The error is the first invalid line.
fn parse_addresses(output: &str, record_type: RecordType) -> Result<RecordSet, &str> {
    let mut records = RecordSet::default();
    for line in output.lines() {
        let words: Vec<&str> = line.split_whitespace().collect();
        let (address, ttl_secs) = match words[..] {
            [] => continue,
            [address] => (address, None),
            [address, ttl] => (address, Some(ttl.parse::<u32>().map_err(|_| line)?)),
            _ => return Err(line),
        };

        let address = address.parse().ok().filter(|address| RecordType::of(*address) == record_type);
        records.addresses.insert(address.ok_or(line)?);
        records.ttl_secs = records.ttl_secs.max(ttl_secs);
    }
    Ok(records)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use proptest::prelude::*;

    use super::*;

    #[tokio::test]
    async fn the_program_gets_the_record_and_its_last_error_line_is_reported() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("hook");
        let program = path.to_str().unwrap();
        assert!(run(program, "present", "a.test", "v").await.unwrap_err().to_string().starts_with("cannot run"));

        // For `present`, it leaves a process behind that holds the pipe until the test ends.
        let script = "#!/bin/sh\nif [ \"$1\" = present ]; then tail -f /dev/null --pid=$PPID & exit 0; fi\n\
                      echo first >&2\necho \"$* [$CARGO_PKG_NAME]\" >&2\nexit 3\n";
        std::fs::write(&path, script).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o700)).unwrap();

        run(program, "present", "a.test", "v").await.unwrap();
        let error = run(program, "cleanup", "a.test", "v").await.unwrap_err().to_string();
        assert_eq!(error, format!("{program} failed (exit status: 3): cleanup a.test. v []"));
    }

    #[tokio::test]
    async fn the_program_stores_and_lists_addresses() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("hook");
        let program = path.to_str().unwrap();
        let script = "#!/bin/sh\nfile=\"$0-$2$3\"\nif [ \"$1\" = get-addresses ]; then cat \"$file\"; exit; fi\n\
                      ttl=$4\nshift 4\nfor address; do echo \"$address $ttl\"; done >\"$file\"\n";
        std::fs::write(&path, script).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o700)).unwrap();

        let target = Target { name: "a.test".to_owned(), record_type: RecordType::A, ttl_secs: 30 };
        let addresses = SortedSet::from([IpAddr::from([192, 0, 2, 1]), IpAddr::from([192, 0, 2, 2])]);
        replace_addresses(program, &target, &addresses).await.unwrap();
        assert_eq!(read_addresses(program, &target).await.unwrap(), RecordSet { addresses, ttl_secs: Some(30) });

        for line in ["OK", "2001:db8::1", "192.0.2.1 soon", "192.0.2.1 60 A"] {
            std::fs::write(directory.path().join("hook-a.test.A"), line).unwrap();
            let error = read_addresses(program, &target).await.unwrap_err().to_string();
            assert!(error.contains(&format!("printed `{line}` for get-addresses")), "{error}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(48), ..ProptestConfig::default() })]

        #[test]
        fn addresses_are_read_as_they_were_printed(numbers: Vec<u128>) {
            let addresses: SortedSet<IpAddr> = numbers.iter().map(|number| IpAddr::from(number.to_be_bytes())).collect();
            let lines: Vec<String> = addresses.iter().map(|address| format!(" {address}\r\n\n")).collect();
            let output = lines.concat();
            prop_assert_eq!(parse_addresses(&output, RecordType::Aaaa), Ok(RecordSet { addresses, ttl_secs: None }));
        }
    }
}
