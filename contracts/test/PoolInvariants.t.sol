// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Job} from "../libraries/JobStates.sol";
import {Terms} from "../libraries/JobTerms.sol";
import {LeaseId, RoundRecord} from "../libraries/RoundRecords.sol";
import {Outcome} from "../libraries/Samples.sol";
import {Pools} from "../Pools.sol";
import {PoolFixture} from "./PoolFixture.sol";
import {Assertions} from "./Vm.sol";

/// @notice Plays random actions around several pools, and keeps its own books. An action that is refused just reverts.
contract PoolHandler is PoolFixture {
    struct PoolBooks {
        uint256 donated;
        uint256 spent; // What workers, verifiers and the coordinator have got.
        uint256 refunded; // The shares of the full pool.
        uint256 acceptedJobs;
        mapping(address backer => uint256) pledged;
        mapping(address backer => uint256) received;
    }

    /// @notice How often each state was reached.
    mapping(string state => uint256) public reached;

    // The organizer and a worker also pledge, so that roles overlap.
    address[5] private _backers = [FIRST, SECOND, THIRD, ORGANIZER, RIVAL];
    uint256[5] private _wallets;
    address[] private _earners;
    mapping(uint64 number => PoolBooks) private _books;
    mapping(bytes32 job => LeaseId) private _newestLease;
    uint256 private _seed;
    uint40 private _time;

    function setUp() public override {
        super.setUp();
        _time = START;
        addBacker(ORGANIZER);
        addBacker(RIVAL);
        for (uint256 i = 0; i < 5; ++i) _wallets[i] = token.balanceOf(_backers[i]);
        _earners = [WORKER, RIVAL, COORDINATOR, verifiers[0], verifiers[1], verifiers[2]];
    }

    function act(uint256 seed) external {
        _seed = uint256(keccak256(abi.encode(seed, _time)));
        _time += uint40(_draw(20) == 0 ? _draw(2 * STALL) : _draw(100));
        vm.warp(_time);
        uint64 count = pools.poolCount();
        _select(_draw(3) == 0 ? uint64(1 + _draw(count)) : count);
        uint256 choice = _draw(100);
        if (choice < 9 && (jobId != 0 || _time >= getPool().closesAt)) _open();
        else if (choice < 58 && getPool().pledged < getPool().target) _pledge();
        else if (choice < 11) _pledge();
        else if (choice < 30 || (choice < 58 && jobId == 0)) _post();
        else if (choice < 42) _claim();
        else if (choice < 58) _record();
        else if (choice < 70) _checkStall();
        else if (choice < 72) closeAsOrganizer();
        else if (choice < 73) _replaceVerifiers();
        else if (choice < 78) _donate();
        else if (choice < 80) _resolveAll();
        else if (choice < 86) _collect();
        else _refund(_draw(5));
    }

    /// @notice Without the organizer and the verifiers, a stranger ends every job, and every backer is refunded.
    /// @dev The owner decides the held pay.
    function windDown() external {
        uint64 count = pools.poolCount();
        // The first check may only renew an old note.
        for (uint256 i = 0; i < 3; ++i) {
            _time += STALL;
            vm.warp(_time);
            for (uint64 each = 1; each <= count; ++each) {
                try pools.checkStall(each) {} catch {}
            }
        }
        for (uint64 each = 1; each <= count; ++each) {
            _select(each);
            _refund(_draw(5));
            _resolveAll();
            for (uint256 i = 0; i < 5; ++i) {
                Pools.Pledge memory own = pools.getPledge(number, _backers[i]);
                if (own.amount != 0 && !own.settled) _refund(i);
            }
            Pools.Pool memory pool = getPool();
            uint256 held = token.balanceOf(address(pool.account)) + balanceOf(address(pool.account));
            assertEq(held, pool.pledged == 0 ? _books[each].donated : 0, "what remains in a pool");
        }
        assertEq(vault.escrow(), 0, "escrow");
        checkBooks();
    }

    function checkBooks() public view {
        uint256 escrow = 0;
        for (uint64 each = 1; each <= pools.poolCount(); ++each) escrow += _checkPool(each);
        assertEq(vault.escrow(), escrow, "escrow = unspent budgets");
        for (uint256 i = 0; i < 5; ++i) assertEq(token.balanceOf(_backers[i]), _wallets[i], "a backer's wallet");
        assertEq(balanceOf(ORGANIZER) + token.balanceOf(STRANGER), 0, "what the organizer and strangers have got");
        assertEq(token.balanceOf(address(pools)), 0, "what the contract of all pools holds");
        assertEq(reached["wrong refund"], 0, "wrong refunds");
        assertEq(reached["blocked refund"], 0, "blocked refunds");
    }

    function _select(uint64 chosen) private {
        number = chosen;
        jobId = getPool().job;
    }

    function _open() private {
        Terms memory terms = poolTerms();
        terms.stages = uint16(1 + _draw(2));
        terms.replicas = uint16(1 + _draw(2));
        terms.steps = uint32(10 + _draw(2000));
        terms.deadline = uint40(1 + _draw(JOB_DURATION));
        terms.stake = MIN_STAKE;
        terms.startFee = uint96(_draw(2) * _draw(500));
        terms.storageFee = uint96(_draw(2) * _draw(500));
        open(terms);
        ++reached["opened"];
    }

    function _pledge() private {
        uint256 i = _draw(5);
        uint128 amount = pledge(_backers[i], uint128(_draw(getPool().target)));
        _books[number].pledged[_backers[i]] += amount;
        _wallets[i] -= amount;
    }

    function _post() private {
        ++reached[jobId == 0 ? "posted" : "posted again"];
        postPoolJob();
        uint256 fate = _draw(6);
        if (fate == 0) closeAsOrganizer();
        if (fate == 0 && _draw(2) == 0) _post();
        if (fate < 2) return;
        _closeAndBook(emptyRecord());
        if (_draw(3) != 0) _claim();
        if (_draw(2) == 0) checkStall();
    }

    function _claim() private {
        _newestLease[jobId] = claim(_draw(2) == 0 ? WORKER : RIVAL, uint16(_draw(2)));
    }

    function _record() private {
        LeaseId memory lease = _newestLease[jobId];
        RoundRecord memory record = lease.lease == 0 ? emptyRecord() : payRecord(lease, uint32(_draw(6)));
        record.last = _draw(6) == 0;
        _closeAndBook(record);
    }

    function _closeAndBook(RoundRecord memory record) private {
        uint256 earlier = _sumEarnings();
        (Job memory job, Terms memory terms, ) = market.getJob(jobId);
        market.closeRound(record, signByAll(terms.verifiers, market.recordDigest(record)));
        _books[number].spent += _sumEarnings() - earlier;
        if (job.rounds == 0) ++_books[number].acceptedJobs;
    }

    function _resolveAll() private {
        if (jobId == 0) return;
        uint256 earlier = _sumEarnings();
        uint32 count = getJob().payroll.numSamples;
        for (uint32 sample = 1; sample <= count; ++sample) {
            if (getSample(sample).outcome == Outcome.Pending) resolve(sample, _draw(2) == 0);
        }
        _books[number].spent += _sumEarnings() - earlier;
    }

    function _checkStall() private {
        if (getPool().notedAt != 0 && _draw(2) == 0) {
            _time += STALL;
            vm.warp(_time);
        }
        checkStall();
        ++reached[getPool().notedAt == _time ? "steps noted" : "stalled job closed"];
    }

    function _replaceVerifiers() private {
        remove(verifiers[0]);
        remove(verifiers[1]);
        verifiers = admit(makeSigners(1000 + _earners.length, 3));
        for (uint256 i = 0; i < 3; ++i) _earners.push(verifiers[i]);
    }

    /// @dev Half of the donations replace all that was spent. None comes after the last refund.
    function _donate() private {
        if (getPool().settled == getPool().target) return;
        uint256 amount = _draw(2) == 0 ? _books[number].spent : _draw(1000);
        donate(amount);
        _books[number].donated += amount;
    }

    function _collect() private {
        address account = poolAccount();
        vm.prank(STRANGER);
        market.refundJob(jobId);
        if (_draw(3) == 0 || balanceOf(account) == 0) return;
        vm.prank(ORGANIZER);
        vault.withdraw(account);
        ++reached["withdrawal by the organizer"];
    }

    function _refund(uint256 i) private {
        Pools.Pool memory pool = getPool();
        PoolBooks storage books = _books[number];
        uint256 pledged = books.pledged[_backers[i]];
        bool isDue = pledged != 0 && !pools.getPledge(number, _backers[i]).settled && _mayRefund(pool);
        vm.prank(_backers[i]);
        try pools.refund(number) returns (uint256 amount) {
            _wallets[i] += amount;
            if (!isDue) ++reached["wrong refund"];
            if (pool.pledged != pool.target) {
                if (amount != pledged) ++reached["wrong refund"];
                books.pledged[_backers[i]] = 0;
                ++reached["pledge taken back"];
                return;
            }
            books.refunded += amount;
            books.received[_backers[i]] += amount;
            uint256 total = books.received[_backers[i]];
            // A donation between two refunds enlarges only the later ones.
            uint256 share = ((pool.target - books.spent) * pledged) / pool.target;
            if (total > share + books.donated + 4) ++reached["wrong refund"];
            if (_holdsPay()) ++reached["advance"];
            else if (total < share) ++reached["wrong refund"];
            ++reached[books.acceptedJobs == 0 ? "refund without a job" : "refund after a job"];
        } catch (bytes memory reason) {
            if (_holdsPay() && bytes4(reason) == Pools.NothingToRefund.selector) return;
            if (isDue) ++reached["blocked refund"];
        }
    }

    function _draw(uint256 bound) private returns (uint256) {
        _seed = uint256(keccak256(abi.encode(_seed)));
        return _seed % bound;
    }

    function _holdsPay() private view returns (bool) {
        return jobId != 0 && getJob().payroll.steps.held != 0;
    }

    /// @dev The rule for refunds, from the job's state and the time alone.
    function _mayRefund(Pools.Pool memory pool) private view returns (bool) {
        if (pool.pledged != pool.target) return true;
        if (pool.job != 0) {
            Job memory job = getJob();
            if (_time < (job.claimed ? job.endsAt : job.closesAt)) return false;
        }
        return _books[number].acceptedJobs != 0 || _time >= pool.closesAt + 1 days;
    }

    function _checkPool(uint64 each) private view returns (uint256 escrow) {
        (Pools.Pool memory pool, , uint256 backers) = pools.getPool(each);
        PoolBooks storage books = _books[each];
        uint256 pledged = 0;
        for (uint256 i = 0; i < 5; ++i) {
            uint256 amount = books.pledged[_backers[i]];
            assertEq(pools.getPledge(each, _backers[i]).amount, amount, "a pledge");
            pledged += amount;
            if (amount != 0) --backers;
        }
        assertEq(backers, 0, "backers without a pledge");
        assertEq(pool.pledged, pledged, "pledged");
        assertTrue(pledged <= pool.target, "pledges within the target");
        assertTrue(books.acceptedJobs <= 1, "at most one accepted job");
        if (pool.job != 0) {
            (Job memory job, , ) = market.getJob(pool.job);
            if (!job.refunded) escrow = job.budget - books.spent - job.refund;
        }
        uint256 held = token.balanceOf(address(pool.account)) + balanceOf(address(pool.account)) + escrow;
        assertEq(pledged + books.donated, books.spent + books.refunded + held, "in = pay + fees + refunds + held");
    }

    function _sumEarnings() private view returns (uint256 total) {
        for (uint256 i = 0; i < _earners.length; ++i) total += balanceOf(_earners[i]);
    }
}

contract PoolInvariantsTest is Assertions {
    struct FuzzSelector {
        address addr;
        bytes4[] selectors;
    }

    PoolHandler private _handler;

    function setUp() public {
        _handler = new PoolHandler();
        _handler.setUp();
    }

    function targetContracts() public view returns (address[] memory targets) {
        targets = new address[](1);
        targets[0] = address(_handler);
    }

    function targetSelectors() public view returns (FuzzSelector[] memory targets) {
        targets = new FuzzSelector[](1);
        targets[0] = FuzzSelector(address(_handler), new bytes4[](1));
        targets[0].selectors[0] = PoolHandler.act.selector;
    }

    function invariant_ThePledgesAreAccountedFor() public view {
        _handler.checkBooks();
    }

    /// @dev Hardhat calls this at the end of each random history. No state is without a way out.
    function afterInvariant() public {
        _handler.windDown();
    }

    function test_RandomHistoriesOfPoolsReachTheDeepStates() public {
        for (uint256 seed = 0; seed < 900; ++seed) {
            try _handler.act(seed) {} catch {}
        }
        _handler.checkBooks();
        _handler.windDown();
        string[10] memory states = [
            "opened",
            "posted",
            "advance",
            "pledge taken back",
            "posted again",
            "steps noted",
            "stalled job closed",
            "withdrawal by the organizer",
            "refund without a job",
            "refund after a job"
        ];
        for (uint256 i = 0; i < states.length; ++i) {
            vm.snapshotValue("reached by pools", states[i], _handler.reached(states[i]));
        }
        for (uint256 i = 0; i < states.length; ++i) assertTrue(_handler.reached(states[i]) > 0, states[i]);
    }
}
