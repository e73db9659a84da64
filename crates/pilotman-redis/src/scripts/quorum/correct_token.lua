-- Replaces a hold's token on this node with the one that its holder uses. The node's counter never goes back.
-- ARGV: PROPOSAL (unused), member (the hold's id), the token that a renewal found, the holder's token
-- Returns 1, or 0 if the hold has ended or got a new token since that renewal.
if token_of(ARGV[2]) ~= ARGV[3] then return 0 end
raise(ARGV[4])
set_token(ARGV[2], ARGV[4])
return 1
