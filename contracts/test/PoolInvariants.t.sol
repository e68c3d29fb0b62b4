// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Math} from "@openzeppelin/contracts/utils/math/Math.sol";
import {IPool} from "../interfaces/IPool.sol";
import {Job, LeaseId, Outcome, Position, RoundRecord, StepTotals, Terms} from "../interfaces/Types.sol";
import {PoolFixture} from "./PoolFixture.sol";
import {Assertions} from "./Vm.sol";

/// @notice Plays random actions around several pools, and keeps its own books. An action that is refused just reverts.
contract PoolHandler is PoolFixture {
    struct PoolBooks {
        uint256 donated;
        uint256 spent; // What workers, verifiers and the coordinator have got.
        uint256 refunded; // The shares of the full pool.
        uint256 filledAt;
        bool hasRefunded;
        bytes32[] accepted;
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
    mapping(bytes32 job => uint256) private _spent;
    address private _cheat; // The only worker that is slashed. Another one replaces it after its ban.
    uint64 private _number;
    uint256 private _seed;
    uint40 private _time;

    function setUp() public override {
        super.setUp();
        _time = START;
        addBacker(ORGANIZER);
        addBacker(RIVAL);
        for (uint256 i = 0; i < 5; ++i) _wallets[i] = token.balanceOf(_backers[i]);
        _earners = [WORKER, RIVAL, COORDINATOR, verifier, judge];
        _replaceCheat();
    }

    function act(uint256 seed) external {
        _seed = uint256(keccak256(abi.encode(seed, _time)));
        _advance(uint40(_draw(30) == 0 ? _draw(2 * STALL) : _draw(100)));
        uint64 count = factory.poolCount();
        _select(_draw(3) == 0 ? uint64(1 + _draw(count)) : count);
        uint256 choice = _draw(100);
        if (choice < 7 && (jobId != 0 || _time >= getPool().closesAt)) _open();
        else if (choice < 58 && getPool().pledged < getPool().target) _pledge();
        else if (choice < 11) _pledge();
        else if (choice < 34 && _books[_number].accepted.length != 0) _continue();
        else if (choice < 36 || (choice < 58 && jobId == 0)) _post();
        else if (choice < 42) _claim();
        else if (choice < 56) _record();
        else if (choice < 62) _checkStall();
        else if (choice < 64) closeAsOrganizer();
        else if (choice < 65) _replaceVerifier();
        else if (choice < 68) _donate();
        else if (choice < 74) _decideAny();
        else if (choice < 81) _collect();
        else if (choice < 91) _refundAtTheDeadline();
        else _refund(_draw(5));
    }

    /// @notice Without the organizer and the verifier, a stranger ends every job, and every backer is refunded.
    /// @dev The owner decides the held pay.
    function windDown() external {
        uint64 count = factory.poolCount();
        // The first check may only renew an old note.
        for (uint256 i = 0; i < 3; ++i) {
            _advance(STALL);
            for (uint64 each = 1; each <= count; ++each) {
                try factory.poolByNumber(each).checkStall() {} catch {}
            }
        }
        _advance(MAX_CONTINUING);
        for (uint64 each = 1; each <= count; ++each) {
            _select(each);
            _refund(_draw(5));
            _resolveAll();
            for (uint256 i = 0; i < 5; ++i) {
                IPool.Pledge memory own = pool.getPledge(_backers[i]);
                if (own.amount != 0 && !own.settled) _refund(i);
            }
            IPool.State memory state = getPool();
            uint256 held = token.balanceOf(address(pool)) + balanceOf(address(pool));
            assertEq(held, state.pledged == 0 ? _books[each].donated : 0, "what remains in a pool");
        }
        assertEq(vault.escrow(), 0, "escrow");
        checkBooks();
    }

    function checkBooks() public view {
        uint256 escrow = 0;
        for (uint64 each = 1; each <= factory.poolCount(); ++each) escrow += _checkPool(each);
        assertEq(vault.escrow(), escrow, "escrow = unspent budgets");
        for (uint256 i = 0; i < 5; ++i) assertEq(token.balanceOf(_backers[i]), _wallets[i], "a backer's wallet");
        assertEq(balanceOf(ORGANIZER) + token.balanceOf(STRANGER), 0, "what the organizer and strangers have got");
        assertEq(token.balanceOf(address(factory)), 0, "what the factory holds");
        assertEq(reached["wrong refund"], 0, "wrong refunds");
        assertEq(reached["blocked refund"], 0, "blocked refunds");
        assertEq(reached["wrong successor"], 0, "wrong successors");
        assertEq(reached["blocked successor"], 0, "blocked successors");
    }

    function _select(uint64 chosen) private {
        _number = chosen;
        pool = factory.poolByNumber(chosen);
        bytes32[] memory jobs = getPool().jobs;
        jobId = jobs.length == 0 ? bytes32(0) : jobs[jobs.length - 1];
    }

    function _advance(uint40 duration) private {
        _time += duration;
        vm.warp(_time);
    }

    function _open() private {
        Terms memory terms = poolTerms();
        terms.stages = uint16(1 + _draw(2));
        terms.replicas = uint16(1 + _draw(3));
        terms.steps = uint32(10 + _draw(_draw(2) == 0 ? 20 : 2000));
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
        _books[_number].pledged[_backers[i]] += amount;
        _wallets[i] -= amount;
        if (getPool().pledged == getPool().target) _books[_number].filledAt = _time;
    }

    function _post() private {
        ++reached[jobId == 0 ? "posted" : "posted again"];
        postPoolJob();
        uint256 fate = _draw(6);
        if (fate == 0) closeAsOrganizer();
        if (fate == 0 && _draw(2) == 0) _post();
        if (fate >= 2) _train();
    }

    /// @dev The organizer tries a successor, at times with dishonest terms or without the approval that it needs.
    function _continue() private {
        if (_isRunning()) _closeAndBook(lastRecord());
        if (_draw(6) == 0 && _time < _continuingEndsAt()) _replaceVerifier();
        bytes32[] storage accepted = _books[_number].accepted;
        bytes32 predecessor = accepted[accepted.length - 1];
        (, Terms memory earlier, ) = lens.getJob(predecessor);
        Terms memory terms = successorTerms();
        bool isDue = terms.steps != 0 && _time < _continuingEndsAt();
        if (_tamper(terms)) isDue = false;
        // The market caps the stake at a slot's pay. Only the first pool has more than the minimum, for one replica.
        uint256 mostStake = Math.max(MIN_STAKE, terms.price * terms.steps);
        terms.stake = uint96(Math.min(terms.stake, mostStake));
        bytes memory signature;
        if (earlier.verifier != terms.verifier) {
            address signer = _draw(3) == 0 ? verifier : OWNER;
            signature = sign(signer, approvalDigest(predecessor, terms));
            if (signer != OWNER) isDue = false;
        }
        vm.prank(ORGANIZER);
        try pool.postSuccessor(terms, signature) returns (bytes32 job) {
            ++reached[isDue ? "successor" : "wrong successor"];
            if (signature.length != 0) ++reached["approved successor"];
            if (market.getJob(predecessor).recordedSteps == earlier.steps) ++reached["successor after all steps"];
            if (jobId != predecessor) ++reached["successor after a rejection"];
            jobId = job;
        } catch {
            ++reached[isDue ? "blocked successor" : "refused successor"];
            return;
        }
        if (_draw(5) == 0) closeAsOrganizer();
        else _train();
        if (_draw(3) == 0) _decideAny();
        // Few pools would reach their fifth job by separate actions.
        if (_draw(2) == 0) _continue();
    }

    function _tamper(Terms memory terms) private returns (bool hasTampered) {
        uint256 choice = _draw(25);
        if (choice == 0) ++terms.steps;
        // Fewer steps leave the money for the higher prices.
        else if (choice < 5) terms.steps -= terms.steps / 3;
        if (choice == 1) ++terms.price;
        if (choice == 2) ++terms.verifierPrice;
        if (choice == 3) ++terms.startFee;
        if (choice == 4) ++terms.storageFee;
        return choice < 5;
    }

    function _train() private {
        _closeAndBook(emptyRecord());
        if (_draw(3) == 0) checkStall();
        if (_draw(4) == 0) return;
        _claim();
        _record();
        if (_draw(8) == 0 && _time + STALL < getJob().closesAt) _checkStall();
    }

    function _claim() private {
        address[4] memory workers = [WORKER, RIVAL, _cheat, _cheat];
        _newestLease[jobId] = claim(workers[_draw(4)], getSlot(0).vacant ? 0 : 1);
    }

    function _replaceCheat() private {
        _cheat = address(uint160(0x9000 + _earners.length));
        _earners.push(_cheat);
        join(_cheat);
    }

    function _record() private {
        LeaseId memory lease = _newestLease[jobId];
        RoundRecord memory record = lease.lease == 0 ? emptyRecord() : payRecord(lease, _drawSteps(lease));
        record.last = _draw(6) == 0;
        _closeAndBook(record);
    }

    /// @dev At times these are all the steps that the lease's stage has left.
    function _drawSteps(LeaseId memory lease) private returns (uint32) {
        uint32[] memory stepsLeft = getJob().stepsLeft;
        return _draw(4) == 0 ? stepsLeft[lease.slot % stepsLeft.length] : uint32(_draw(6));
    }

    function _closeAndBook(RoundRecord memory record) private {
        uint256 earlier = _sumEarnings();
        (Job memory job, Terms memory terms, ) = lens.getJob(jobId);
        vm.prank(terms.verifier);
        market.closeRound(record);
        if (terms.replicas == 1) passHeldPay(); // So some jobs end without held pay.
        _book(_sumEarnings() - earlier);
        if (job.rounds != 0) return;
        _books[_number].accepted.push(jobId);
        if (_books[_number].accepted.length == 5) ++reached["fifth job"];
    }

    function _book(uint256 amount) private {
        _books[_number].spent += amount;
        _spent[jobId] += amount;
    }

    function _decideAny() private {
        bytes32 newest = jobId;
        bytes32[] storage accepted = _books[_number].accepted;
        for (uint256 i = 0; i < accepted.length; ++i) {
            jobId = accepted[i];
            Job memory job = getJob();
            if (_time < job.endsAt || !job.claimed || _draw(3) == 0) continue;
            Position[] memory positions = lens.listJobPositions(jobId, 0, type(uint256).max);
            _decide(positions[_draw(positions.length)].worker);
            if (getJob().payroll.steps.returned == job.payroll.steps.returned) continue;
            if (jobId != newest) ++reached["forfeit after a successor"];
            if (_books[_number].hasRefunded) ++reached["forfeit after a refund"];
        }
        jobId = newest;
    }

    /// @dev Decides an account's pay in an ended job by a slash, a settlement or the owner's word.
    function _decide(address worker) private {
        StepTotals memory steps = getPosition(worker).steps;
        if (steps.held + steps.frozen == 0) return;
        (, Terms memory terms, ) = lens.getJob(jobId);
        bool canAudit = steps.held != 0 && terms.verifier == verifier;
        address accused = market.getLease(jobId, _newestLease[jobId]).worker;
        if (canAudit && accused == _cheat && worker == _cheat) {
            // The signers' earnings now include a reward from the stake, which the pool does not pay.
            uint256 escrow = vault.escrow();
            slash(_newestLease[jobId]);
            _book(escrow - vault.escrow());
            _replaceCheat();
            ++reached["slash"];
        } else {
            uint256 earlier = _sumEarnings();
            _advance(SLASHABLE);
            if (canAudit && _draw(2) == 0) settle(worker, steps.held, _draw(2) == 0 ? Outcome.Passed : Outcome.Failed);
            else if (steps.held != 0) resolveHeld(worker, _draw(4) == 0);
            else resolveFrozen(worker, _draw(4) == 0);
            _book(_sumEarnings() - earlier);
        }
    }

    function _resolveAll() private {
        bytes32[] storage accepted = _books[_number].accepted;
        for (uint256 i = 0; i < accepted.length; ++i) {
            jobId = accepted[i];
            uint256 earlier = _sumEarnings();
            Position[] memory positions = lens.listJobPositions(jobId, 0, type(uint256).max);
            for (uint256 j = 0; j < positions.length; ++j) {
                if (positions[j].steps.held != 0) resolveHeld(positions[j].worker, _draw(2) == 0);
                if (positions[j].steps.frozen != 0) resolveFrozen(positions[j].worker, _draw(2) == 0);
            }
            _book(_sumEarnings() - earlier);
        }
        _select(_number);
    }

    function _checkStall() private {
        if (getPool().notedAt == 0) checkStall();
        _advance(STALL);
        checkStall();
        ++reached[getPool().notedAt == _time ? "steps noted" : "stalled job closed"];
    }

    function _replaceVerifier() private {
        remove(verifier);
        verifier = admit(makeSigner(1000 + _earners.length));
        _earners.push(verifier);
    }

    /// @dev Half of the donations replace all that was spent. None comes after the last refund.
    function _donate() private {
        if (getPool().settled == getPool().target) return;
        uint256 amount = _draw(2) == 0 ? _books[_number].spent : _draw(1000);
        donate(amount);
        _books[_number].donated += amount;
    }

    function _collect() private {
        if (_isRunning() && getJob().claimed && _draw(2) == 0) _closeAndBook(lastRecord());
        address account = address(pool);
        vm.prank(STRANGER);
        market.refundJob(jobId);
        if (_draw(3) == 0 || balanceOf(account) == 0) return;
        vm.prank(ORGANIZER);
        vault.withdraw(account);
        ++reached["withdrawal by the organizer"];
    }

    /// @dev Tries a refund in the last second for a successor, and one in the first second after it.
    function _refundAtTheDeadline() private {
        _advance(uint40(_continuingEndsAt()) - 1 - _time);
        _refund(_draw(5));
        _advance(1);
        for (uint256 i = 0; i < 3; ++i) _refund(_draw(5));
        _decideAny();
    }

    function _refund(uint256 i) private {
        IPool.State memory state = getPool();
        PoolBooks storage books = _books[_number];
        uint256 pledged = books.pledged[_backers[i]];
        bool isDue = pledged != 0 && !pool.getPledge(_backers[i]).settled && _mayRefund(state);
        vm.prank(_backers[i]);
        try pool.refund() returns (uint256 amount) {
            _wallets[i] += amount;
            if (!isDue) ++reached["wrong refund"];
            if (state.pledged != state.target) {
                if (amount != pledged) ++reached["wrong refund"];
                books.pledged[_backers[i]] = 0;
                ++reached["pledge taken back"];
                return;
            }
            books.hasRefunded = true;
            books.refunded += amount;
            books.received[_backers[i]] += amount;
            uint256 total = books.received[_backers[i]];
            // Donations can pay for successors, so the run may have spent more than the pledges.
            uint256 unspent = books.spent < state.target ? state.target - books.spent : 0;
            // A donation between two refunds enlarges only the later ones.
            uint256 share = (unspent * pledged) / state.target;
            if (total > share + books.donated + 4) ++reached["wrong refund"];
            if (_holdsPay()) ++reached["advance"];
            else if (total < share) ++reached["wrong refund"];
            ++reached[books.accepted.length == 0 ? "refund without a job" : "refund after a job"];
            if (books.accepted.length > 1) ++reached["refund after a successor"];
        } catch (bytes memory reason) {
            if (_holdsPay() && bytes4(reason) == IPool.NothingToRefund.selector) return;
            if (isDue) ++reached["blocked refund"];
        }
    }

    function _draw(uint256 bound) private returns (uint256) {
        _seed = uint256(keccak256(abi.encode(_seed)));
        return _seed % bound;
    }

    function _holdsPay() private view returns (bool) {
        bytes32[] storage accepted = _books[_number].accepted;
        for (uint256 i = 0; i < accepted.length; ++i) {
            Job memory job = market.getJob(accepted[i]);
            if (job.payroll.steps.held + job.payroll.steps.frozen != 0) return true;
        }
        return false;
    }

    function _isRunning() private view returns (bool) {
        if (jobId == 0) return false;
        Job memory job = getJob();
        return _time < (job.claimed ? job.endsAt : job.closesAt);
    }

    /// @dev The rule for successors, from the market and the handler's books alone.
    function _continuingEndsAt() private view returns (uint256) {
        PoolBooks storage books = _books[_number];
        (Job memory job, Terms memory terms, ) = lens.getJob(books.accepted[books.accepted.length - 1]);
        if (books.hasRefunded || books.accepted.length == 5) return 0;
        uint256 undecided = terms.price * (job.payroll.steps.held + job.payroll.steps.frozen);
        terms.steps = 1;
        if (_sumFreeMoney() + undecided < market.budgetOf(terms)) return 0;
        uint256 end = job.claimed ? job.endsAt : job.closesAt;
        if (job.payroll.steps.held != 0 || job.payroll.settledAt > end + 14 days) return end + MAX_CONTINUING;
        return (job.payroll.settledAt > end ? job.payroll.settledAt : end) + CONTINUING;
    }

    /// @dev What the pool has once its jobs are refunded. It holds only before a backer's first share.
    function _sumFreeMoney() private view returns (uint256 money) {
        PoolBooks storage books = _books[_number];
        money = getPool().target + books.donated - books.spent;
        for (uint256 i = 0; i < books.accepted.length; ++i) {
            (Job memory job, Terms memory terms, ) = lens.getJob(books.accepted[i]);
            StepTotals memory steps = job.payroll.steps;
            uint256 settled = job.payroll.settledSteps;
            uint256 owed = terms.price * (steps.held + steps.frozen);
            uint256 earned = (VERIFIER_PRICE * settled) / terms.stages;
            owed += (VERIFIER_PRICE * (settled + steps.held)) / terms.stages - earned;
            money -= owed + (job.paid + owed) / 40 - job.paid / 40;
        }
    }

    /// @dev The rule for refunds, from the job's state and the time alone.
    function _mayRefund(IPool.State memory state) private view returns (bool) {
        if (state.pledged != state.target) return true;
        if (_isRunning()) return false;
        if (_books[_number].accepted.length == 0) return _time >= _books[_number].filledAt + 1 days;
        return _time >= _continuingEndsAt();
    }

    function _checkPool(uint64 each) private view returns (uint256 escrow) {
        IPool checked = factory.poolByNumber(each);
        (IPool.State memory state, , uint256 backers) = checked.getPool();
        PoolBooks storage books = _books[each];
        uint256 pledged = 0;
        for (uint256 i = 0; i < 5; ++i) {
            uint256 amount = books.pledged[_backers[i]];
            assertEq(checked.getPledge(_backers[i]).amount, amount, "a pledge");
            pledged += amount;
            if (amount != 0) --backers;
        }
        assertEq(backers, 0, "backers without a pledge");
        assertEq(state.pledged, pledged, "pledged");
        assertTrue(pledged <= state.target, "pledges within the target");
        assertTrue(state.jobs.length <= 5, "at most five jobs");
        for (uint256 i = 0; i < books.accepted.length; ++i) assertEq(state.jobs[i], books.accepted[i], "a job");
        for (uint256 i = 0; i < state.jobs.length; ++i) {
            Job memory job = market.getJob(state.jobs[i]);
            escrow += job.budget - _spent[state.jobs[i]] - job.refund;
        }
        uint256 held = token.balanceOf(address(checked)) + balanceOf(address(checked)) + escrow;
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
        string[20] memory states = [
            "opened",
            "posted",
            "advance",
            "successor",
            "refused successor",
            "approved successor",
            "successor after a rejection",
            "successor after all steps",
            "fifth job",
            "slash",
            "forfeit after a successor",
            "forfeit after a refund",
            "refund after a successor",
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
