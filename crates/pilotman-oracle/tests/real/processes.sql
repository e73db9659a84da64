-- Oracle Database Free allows 200 processes, including its own. One conformance case holds 143 upgradeable reads, each
-- on its own session, while three other cases run. The new limit needs a restart.
WHENEVER SQLERROR EXIT FAILURE
ALTER SYSTEM SET PROCESSES = 500 SCOPE = SPFILE;
SHUTDOWN IMMEDIATE
STARTUP
ALTER PLUGGABLE DATABASE ALL OPEN;
ALTER SYSTEM REGISTER;
EXIT
