//! Tests the slips that the URL's parser refuses, and the unusual texts that it accepts.

use pilotman::{ErrorKind, Locks, Primitive};

#[test]
fn slips_are_refused_without_quoting_the_url() {
    for (url, expected) in [
        ("postgres://u@h/d?application_name=x?scope=lease", "'application_name' contains the option 'scope'"),
        ("postgres://u@h/d?options=-csearch_path%3Dx?scope=lease", "'options' contains the option 'scope'"),
        ("postgres://u:hunter2@h/d&scope=lease", "path of this URL contains the option 'scope'"),
        ("postgres://u@h/d&password=hunter2", "contains a password"),
        ("postgres://u@a/d,b:5432", "contains hosts"),
        ("postgres://u@a/d,%20u@b/d", "contains hosts"),
        ("postgres://u@h/${DB}", "unexpanded variable"),
        ("redis://h?prefix=app:?lease=10s", "write that '?' as %3F"),
        ("redis://h?password=hunter2&prefix=app:;db=1", "write that ';' as %3B"),
        ("redis://h?prefix=app:?password=hunter2", "contains a password"),
        ("redis://h?prefix=app: Pwd=a,hunter2", "contains a password"),
        ("redis://u:hunter2@h?prefix=${ENV}", "write each $ as %24"),
        ("redis://h?prefix=$ENV:", "unexpanded variable"),
        ("redis://h?prefix=app: &db=1", "write it as %20"),
        ("redis://h?prefix=a\u{200b}pp:", "write it as %E2%80%8B"),
        ("redis-sentinel://a/main,b/main", "contains hosts"),
        ("redlock://?node=a:1&node=redis://b?prefix=${ENV}", "node 2"),
        ("file:///dir&shared=true", "contains the option 'shared'"),
        ("file:///dir&shared", "contains the option 'shared'"),
        ("file:///dir ?shared=true", "stray white space"),
        ("file:///C:/%APPDATA%/locks", "write each % as %25"),
    ] {
        let error = Locks::open(url).expect_err(url);
        let text = error.to_string();
        assert!(error.kind() == ErrorKind::Misconfigured && text.contains(expected), "{url}: {text}");
        assert!(!format!("{text} {error:?}").contains("hunter2"), "{error:?}");
    }
}

#[test]
fn typed_options_refuse_slips_too() {
    assert!(pilotman::redis::RedisNode::from_url("redis://h?prefix=${ENV}").is_err());
}

#[test]
fn passwords_nested_syntax_and_encoded_text_are_accepted() {
    for url in [
        "redis://u:$ecret&lease=1,db=2;x%20@h",
        "redis://h?password= a?lease=$b;db=${c}",
        "redis://h?",
        "redis://h?prefix=why?",
        "redis://h?prefix=Outer$Inner",
        "redis://h?prefix=%C3%BCBER%20",
        "redis://h?prefix=app:%3Flease=10s",
        "redis://h?key-format={{app}}:{}",
        "redis://h?client-name=$HOSTNAME",
        "redis://h?prefix=app:\r\n",
        "redlock://?node=redis://a?db=1&node=b:1,user=u,password=p&node=c:1",
        "redlock://a,b,db",
        "h:1, user=u,password=$ecret",
        "postgres://u@h/d?",
        "postgres://u@h/d?options=-c search_path=$user,public -c password=x&scope=lease",
        "postgres://u@a/d%2Cb:5432",
        "postgres://u@a,b/d",
        #[cfg(unix)]
        "file:///my dir/R&D/secrets/a,b/%C3%BC%E2%80%AF?shared=true&leave-free=20%",
    ] {
        assert!(Locks::open(url).is_ok(), "{url}: {:?}", Locks::open(url).err());
    }
}

#[test]
fn percent_encoding_keeps_the_locks() {
    for (encoded, prefix) in [("%24{ENV}", "${ENV}"), ("a%3Flease=10s", "a?lease=10s"), ("%25ENV%25", "%ENV%")] {
        let locks = Locks::open(&format!("redis://h?prefix={encoded}")).unwrap();
        assert_eq!(locks.physical_name("x", Primitive::Mutex).unwrap(), format!("{prefix}x"));
    }
}
