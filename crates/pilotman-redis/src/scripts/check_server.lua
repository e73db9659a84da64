-- Precedes each script on a quorum node whose connection reconnects silently. Refuses to run the script if the server
-- has restarted or was promoted since the client identified it.
-- Removes the last argument, <run id>|<previous replication id>, and leaves the run id in ARGV.run_id.
do
  local run_id = string.match(redis.call('INFO', 'server'), '\nrun_id:(%w+)') or ''
  local promoted_from = string.match(redis.call('INFO', 'replication'), '\nmaster_replid2:(%w+)') or ''
  if table.remove(ARGV) ~= run_id .. '|' .. promoted_from then
    return redis.error_reply('NEWSERVER the server has restarted or was promoted')
  end
  ARGV.run_id = run_id
end
