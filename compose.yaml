# Test servers that aren't available from a package manager:
#
#   docker compose up --wait mssql
#   PILOTMAN_TEST_MSSQL_URL=mssql://sa:Only-4-this-container@127.0.0.1:1433/master \
#     cargo test -p pilotman-mssql --test conformance -- --include-ignored mssql-server
services:
  mssql:
    image: ${MSSQL_IMAGE:-mcr.microsoft.com/mssql/server:2022-latest}
    environment:
      ACCEPT_EULA: "Y"
      MSSQL_SA_PASSWORD: Only-4-this-container
    ports: ["127.0.0.1:1433:1433"]
    healthcheck:
      test: /opt/mssql-tools18/bin/sqlcmd -C -S localhost -U sa -P Only-4-this-container -Q "SELECT 1"
      interval: 10s
      timeout: 5s
      retries: 20
  # PILOTMAN_TEST_ORACLE_URL=oracle://PILOTMAN:pilotman@127.0.0.1:1521/FREEPDB1 cargo test -p pilotman-oracle --test conformance
  oracle:
    image: gvenzl/oracle-free:23-slim
    environment:
      ORACLE_PASSWORD: pilotman-system
      APP_USER: PILOTMAN
      APP_USER_PASSWORD: pilotman
    ports: ["127.0.0.1:1521:1521"]
    volumes:
      - ./crates/pilotman-oracle/tests/real/grants.sql:/container-entrypoint-initdb.d/grants.sql:ro
      - ./crates/pilotman-oracle/tests/real/processes.sql:/container-entrypoint-initdb.d/processes.sql:ro
