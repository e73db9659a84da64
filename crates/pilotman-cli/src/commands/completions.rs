//! `pilotman completions`: generates a shell's completions from the clap definitions.

use clap::CommandFactory;
use clap_complete::Shell;

use crate::args::{Cli, Completions};
use crate::exit::{Ending, Failure};
use crate::output::print;

/// Makes bash complete the job's command line after `--`.
const BASH_JOB_COMPLETION: &str = r#"
_pilotman_or_command() {
    local i
    if [[ ${COMP_WORDS[*]} =~ \ (run|elect)\  ]]; then
        for (( i = 2; i < COMP_CWORD; i++ )); do
            [[ ${COMP_WORDS[i]} == -- ]] || continue
            if declare -F _comp_command_offset >/dev/null; then
                _comp_command_offset $(( i + 1 ))
            elif declare -F _command_offset >/dev/null; then
                _command_offset $(( i + 1 ))
            elif (( i + 1 == COMP_CWORD )); then
                COMPREPLY=( $(compgen -c -- "${COMP_WORDS[COMP_CWORD]}") )
            else
                COMPREPLY=()
            fi
            return 0
        done
    fi
    _pilotman "$@"
}
complete -F _pilotman_or_command -o bashdefault -o default pilotman
"#;

pub(crate) fn completions(args: &Completions) -> Result<Ending, Failure> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut Cli::command(), "pilotman", &mut script);
    if args.shell == Shell::Bash {
        script.extend(BASH_JOB_COMPLETION.as_bytes());
    }
    print(&String::from_utf8_lossy(&script))?;
    Ok(Ending::Success)
}
